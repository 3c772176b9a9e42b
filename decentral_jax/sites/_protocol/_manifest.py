"""How sites begin a run, and how they agree on its settings and its first model."""

from typing import Any

from decentral_jax._core.bounded_json import LimitError
from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol._requests import (
    Create,
    Exists,
    Get,
    List,
    Steps,
    Together,
)
from decentral_jax.sites._protocol._transfers import (
    Sections,
    decide,
    delete,
    digests_of,
    upload,
    upload_sections,
)

FORK = "python -m decentral_jax.sites RUN --fork NEW"
RESTORE = (
    f"restore it from the run's {files.MANIFEST_COPY} or from a backup, or pass an "
    "empty folder or prefix for a new run."
)
_OTHER_MODEL = (
    "pass the run's model, with the same argument untrained, or start a new run at "
    "another address."
)
_OTHER_SETTING = "use the run's settings, or continue from its model in a new run, with"
_REMEDIES = {
    "num_steps": f"{_OTHER_SETTING} {FORK} --num-steps N, or dj.sites.fork.",
    "period": f"{_OTHER_SETTING} {FORK} --period N or --no-period, or dj.sites.fork.",
    "outer": f"{_OTHER_SETTING} {FORK} --outer NAME, or dj.sites.fork.",
    "must_match": f"{_OTHER_SETTING} dj.sites.fork(RUN, NEW, must_match=...).",
}


def parse_manifest(content: bytes) -> dict[str, Any]:
    """Returns the fields of a manifest, or raises a `ValueError` with a remedy."""
    try:
        manifest = files.from_json(content)
        number = manifest["format"]
    except LimitError as error:
        raise ValueError(
            f"{files.MANIFEST} at this address is refused, as {error}: {RESTORE}"
        ) from None
    except (ValueError, TypeError, KeyError):
        raise ValueError(
            f"{files.MANIFEST} at this address is not that of a run of sites. If it "
            f"was, {RESTORE}"
        ) from None
    if number not in files.FORMATS:
        raise ValueError(
            f"the run has format {number!r}, and this version of decentral_jax reads "
            f"formats up to {files.FORMATS[-1]}: install the version that has written "
            "it."
        )
    if required := manifest.get("requires"):
        raise ValueError(
            f"the run requires {required!r}, which this version of decentral_jax "
            "lacks: install the version that has written it."
        )
    return manifest


def read_manifest() -> Steps[bytes | None]:
    """Returns the manifest as the run began with it, also if an editor has saved it.

    Its digest begins the chain of records, and is the seed of the examples' order.
    """
    content = yield Get(files.MANIFEST, files.MAX_JSON_BYTES)
    copy = content and (yield Get(files.MANIFEST_COPY, files.MAX_JSON_BYTES))
    if not (content and copy) or copy == content:
        return content
    record = yield Get(files.record_key(0), files.MAX_JSON_BYTES)
    try:
        first_digest = files.decode_record(record or b"", 0).previous
        is_same = files.from_json(copy) == files.from_json(content)
    except ValueError:
        return content
    return copy if is_same and first_digest == files.digest_of(copy) else content


def first_step_of(manifest: dict[str, Any]) -> int:
    """Returns the step at which a run begins: 0, unless it is a fork."""
    return manifest.get("origin", {}).get("first_step", 0)


def agree_on_manifest(
    site: str,
    settings: dict[str, Any],
    first: Sections,
    poll: float,
    untrained: bytes | None = None,
) -> Steps[bytes]:
    """Returns the run's manifest, and begins the run if there is none.

    `first` and `untrained` are the model with which it would begin.

    Raises:
      ValueError: If the run has other settings.
    """
    content = yield from read_manifest()
    if content is None:
        content = yield from begin_run(site, settings, first, poll, untrained)
    manifest = parse_manifest(content)
    for name, value in settings.items():
        if manifest.get(name) != value:
            difference = _difference(name, manifest.get(name), value)
            raise ValueError(f"{difference}: {_REMEDIES.get(name, _OTHER_MODEL)}")
    return content


def first_digests(sections: Sections, untrained: bytes | None) -> dict[str, Any]:
    """Returns the fields of a manifest that describe the first model."""
    fields: dict[str, Any] = {"first": digests_of(sections)}
    if untrained is not None:
        fields["first_untrained"] = files.digest_of(untrained)
    return fields


def begin_run(
    site: str,
    settings: dict[str, Any],
    first: Sections,
    poll: float,
    untrained: bytes | None,
) -> Steps[bytes]:
    """Offers a manifest, and returns the one that counts."""
    has_rounds = bool((yield List("rounds")))
    if has_rounds and not (yield Exists(files.MANIFEST)):
        raise ValueError(
            f"this address has rounds of a run, but no {files.MANIFEST}, which a rule "
            f"of the bucket may have deleted: {RESTORE}"
        )
    # The model comes first, so that no manifest names one that does not exist.
    digests = first_digests(first, untrained)
    yield from upload_sections(site, "first", first, digests["first"], poll)
    if untrained is not None:
        yield from upload(f"first/{digests['first_untrained']}", untrained, poll)
    # With the site's random digits, no other run has this manifest.
    fields = {"format": files.FORMATS[-1], **settings, **digests, "begun_by": site}
    proposal = files.to_json(fields)
    content = yield from decide(files.MANIFEST, proposal, poll)
    yield Create(files.MANIFEST_COPY, content)
    unused = _first_files(digests) - _first_files(parse_manifest(content))
    yield Together([delete(f"first/{digest}") for digest in sorted(unused)])
    return content


def _first_files(manifest: dict[str, Any]) -> set[str]:
    return set(filter(None, [*manifest["first"], manifest.get("first_untrained")]))


def _difference(name: str, theirs: Any, ours: Any) -> str:
    if isinstance(theirs, dict) and isinstance(ours, dict):
        key = next(
            k for k in (*theirs, *ours) if theirs.get(k, ...) != ours.get(k, ...)
        )
        if theirs.get(key) is ours.get(key):
            return (
                f"only {'the run' if key in theirs else 'this site'} has {name} {key}"
            )
        return _difference(f"{name} {key}", theirs.get(key), ours.get(key))
    return f"the run has {name} = {theirs!r}, and this site {ours!r}"
