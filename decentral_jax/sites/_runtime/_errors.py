"""Why a request to a store has failed, and whether to send it again."""

import os
import re
from typing import Any, Literal, NamedTuple

from decentral_jax._core.redaction import redacted

Action = Literal["read", "write", "list", "delete"]
# When a failed request is repeated: always; if the store has allowed the same action
# before; or if, in addition, the client can get new keys.
Retry = Literal["always", "if it has worked", "if the keys renew"]


class Cause(NamedTuple):
    """A kind of failure. In `problem`, {action} stands for what was tried."""

    name: str
    pattern: str  # searched in "action ErrorType: text"
    retry: Retry
    problem: str
    remedy: str

    @property
    def depends_on_action(self) -> bool:
        """Whether other kinds of requests may still succeed."""
        return "{action}" in self.problem


# The first match counts. obstore has one type for most errors, so their text decides.
CAUSES = (
    Cause(
        "expired keys",
        r"ExpiredToken|TokenRefreshRequired|token has expired|Signed expiry time"
        r"|not valid in the specified time frame",
        "if the keys renew",
        "the store's keys have expired",
        "start again with new ones, or use keys that last as long as the run",
    ),
    Cause(
        "no keys",
        r"/latest/api/token|/computeMetadata/|/metadata/identity/",
        "always",
        "no keys are set, and no cloud's metadata service provides any",
        "set the provider's variables, such as AWS_ACCESS_KEY_ID and "
        "AWS_SECRET_ACCESS_KEY",
    ),
    Cause(
        "wrong clock",
        r"RequestTimeTooSkewed|Request date header too old",
        "if it has worked",
        "the store refuses this machine's time",
        "set its clock",
    ),
    Cause(
        "no such bucket",
        r"NoSuchBucket|ContainerNotFound|InvalidBucketName",
        "if it has worked",
        "the bucket does not exist",
        "correct its name in the address, or create it",
    ),
    Cause(
        "wrong region",
        r"incorrectly configured region|AuthorizationHeaderMalformed"
        r"|IllegalLocationConstraint",
        "if it has worked",
        "the bucket is in another region",
        "set AWS_REGION to that region",
    ),
    Cause(
        "no conditional writes",
        r"^write (NotImplementedError|NotSupportedError|.*status code: 501)",
        "if it has worked",
        "the store lacks conditional writes",
        "use S3, GCS, Azure, or a folder with hard links. For a mounted bucket, pass "
        "its URL in place of the mount",
    ),
    Cause(
        "unsupported request",
        r"^\w+ (NotImplementedError|NotSupportedError|InvalidPathError)"
        r"|status code: 501",
        "if it has worked",
        "the store refuses to {action} such a file",
        "check the address, or use S3, GCS, Azure, or a folder",
    ),
    Cause(
        "read-only",
        r"Read-only file sys",
        "always",
        "the store's file system is read-only",
        "mount it for writing",
    ),
    Cause(
        "no rights in a folder",
        r"^\w+ PermissionError|LocalFileSystem.*os error (1|13)\)",
        "if it has worked",
        "the store refuses to let this user {action} in its folder",
        "run all sites as the folder's owner, or give their common group the right to "
        "write in all of it, and start them with umask 002",
    ),
    Cause(
        "refused keys",
        r"^\w+ (PermissionDenied|Unauthenticated)Error|status code: 40[13]"
        r"|AccessDenied",
        "if it has worked",
        "the store refuses to {action}",
        "check the address, and that the keys are right and may read, list, write, and "
        "delete there",
    ),
    Cause(
        "no TLS",
        r"BadScheme",
        "if it has worked",
        "the store's endpoint has no TLS",
        "use https://, or allow that with AWS_ALLOW_HTTP=true, AZURE_ALLOW_HTTP=true, "
        "or GOOGLE_ALLOW_HTTP=true",
    ),
    Cause(
        "unknown certificate",
        r"InvalidCertificate",
        "if it has worked",
        "the store's certificate is not trusted",
        "use the host name that it was issued for. If it is self-signed, set "
        "AWS_CA_BUNDLE to its file",
    ),
    Cause(
        "malformed variable",
        r"InvalidUri|InvalidHeaderValue",
        "if it has worked",
        "the store's endpoint or keys are malformed",
        "begin the endpoint with https:// or http://, and remove spaces and line ends "
        "from the variables",
    ),
    Cause(
        "full",
        r"No space left|[Qq]uota ?[Ee]xceeded|StorageFull|status code: 507",
        "always",
        "the store is full",
        "free some space",
    ),
    Cause(
        "anything else",
        r"",
        "always",
        "the store is unavailable",
        "check its address, and that it runs and can be reached",
    ),
)


class StoreError(OSError):
    """A failed request, with its cause and a remedy."""

    cause: Cause
    advice: str  # the problem and the remedy
    said: str  # by the client or the server


def explain(error: BaseException, action: Action, seconds: float = 0.0) -> StoreError:
    """Returns the error for users, given for how long the request has been retried."""
    cause = cause_of(error, action)
    advice = f"{cause.problem.format(action=action)}: {cause.remedy}"
    duration = f"the store has failed for {seconds:g} seconds; " if seconds else ""
    explained = StoreError(f"{duration}{advice}. It says: {said_by(error)}")
    explained.cause = cause
    explained.advice = advice
    explained.said = said_by(error)
    return explained


def cause_of(error: BaseException, action: Action) -> Cause:
    text = f"{action} {type(error).__name__}: {error}"
    return next(cause for cause in CAUSES if re.search(cause.pattern, text))


def is_of_store(error: BaseException) -> bool:
    """Returns whether a store or its client has failed, and not this library."""
    is_of_client = type(error).__module__.startswith(("obstore", "pyo3"))
    return is_of_client or isinstance(error, OSError | NotImplementedError)


def is_retried(cause: Cause, has_worked: bool, store: Any) -> bool:
    """Returns whether a later attempt may succeed."""
    if cause.retry == "if the keys renew" and _has_fixed_token(store):
        return False
    return cause.retry == "always" or has_worked


def _has_fixed_token(store: Any) -> bool:
    """Returns whether a store's temporary keys were given once, as text."""
    if getattr(store, "credential_provider", None) is not None:
        return False
    names = {"AzureStore": r"(azure_(storage_)?)?sas_(key|token)"}.get(
        type(store).__name__, r"(aws_)?session_token|aws_token"
    )
    settings = {**os.environ, **getattr(store, "config", {})}
    return any(re.fullmatch(names, k.lower()) and x for k, x in settings.items())


def said_by(error: BaseException) -> str:
    """Returns an error's text in one line, without secrets and obstore's dump."""
    text, _, dump = redacted(error).partition("\n\nDebug source:")
    text = " ".join(re.sub(r"<\?xml.*?\?>", "", text).split())[:1000]
    # Only the dump says why a connection has failed.
    reasons = re.findall(r'(?:message: "|InvalidCertificate\(\s*)([\w ]+)', dump)
    return "; ".join([text, *(reason for reason in reasons if reason not in text)])
