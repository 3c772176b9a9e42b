"""Every call that reads a file or a message is bounded, and every limit is documented.

New code reads through `_core/bounded_json.py` or `_core/bounded_npz.py`, and gets a row
in `docs/reference/limits.md`. Any other call that reads needs an entry in `BOUNDED`.
"""

import ast
import importlib
import re
from pathlib import Path

import pytest

from decentral_jax._core.bounded_json import GIB, KIB, MAX_DEPTH, MIB
from decentral_jax._core.text_files import MAX_CELL_LENGTH
from tests.support.pages import marked

ROOT = Path(__file__).parents[2]
FOLDERS = "decentral_jax", "experiments", "docs/examples", "docs/recipes"
# Calls that take in as much as they are given.
READS = re.compile(
    r"(json|pickle|tomllib|yaml|marshal)\.(safe_)?loads?"
    r"|(j?np|numpy)\.(load|loadtxt|genfromtxt|fromfile)"
    r"|(gzip|zlib|lzma|bz2|tarfile|zipfile)\.(decompress|open|\w+File)"
    r"|csv\.(reader|DictReader)|(.*\.)?(NpzFile|urlopen)"
    r"|.*\.(read|readlines?|read_text|read_bytes|recv\w*|makefile)"
)
OWN_READERS = {"bounded_json.read_bytes", "dj.data.read_text", "files.read_text"}
OWN_READERS |= {"Answer.read", "Request.read", "saved.read", "_kept.read"}
OWN_READERS |= {"weights.read", "self._weights.read"}  # the variables of a Keras model

# The calls of each file, by what bounds them.
BOUNDED = {
    "they are the bounded readers, and check the size first": {
        "_core/bounded_json.py": "open file.read json.loads",
        "_core/bounded_npz.py": "numpy.lib.npyio.NpzFile NpzFile",
        "experiments/data/files.py": "gzip.GzipFile file.read",
        "experiments/data/images.py": "tarfile.open file.read",
    },
    "they parse what a bounded reader has returned": {
        "_core/text_files.py": "csv.reader file.read",
        "docs/examples/fine_tuning.py": "json.loads",
    },
    "it parses a line of the program that XLA has just compiled": {
        "_traffic/hlo.py": "json.loads",
    },
    "XLA has already read the whole file, which the user's environment names": {
        "_workers/_compiler_options.py": "Path(text).read_text",
    },
    "they take pieces, and limit or drop what they collect": {
        "checkpoints/_files.py": "file.open file.open file.open "
        "content.read content.read",
        "checkpoints/_bucket.py": "files.open",
        "_processes/_output.py": "os.read",
        "_processes/_rendezvous.py": "connection.recv connection.recv connection.recv",
        "_processes/_watch.py": "self._sockets[rank].recv",
        "sites/_runtime/_preemption.py": "reader.recv",
    },
    "it opens the file only for writing": {"metrics/_files.py": "os.open"},
    "ZeroMQ's option MAXMSGSIZE limits each frame": {
        "peers/_key.py": "door.recv_multipart",
        "peers/_sockets.py": "socket.recv socket.recv monitor.recv_monitor_message "
        "monitor.recv_monitor_message",
    },
    "process 0 of the same job has read it within the limits of checkpoints": {
        "_processes/_agreement.py": "json.loads json.loads",
    },
    "process 0 of the same job has just written it, or this process has": {
        "sites/_runtime/_leaves.py": "json.loads",
        "sites/_arrays/_scratch.py": "self._file.read",
    },
    "they read the certificates that the user's environment names": {
        "sites/_runtime/_address.py": "Path(bundle).read_bytes",
    },
    "it opens a folder only to flush it": {
        "sites/_runtime/_folder.py": "os.open",
    },
    "they read files that are installed with scikit-learn": {
        "experiments/data/images.py": "np.loadtxt",
    },
    "they read the repository or the kernel, or copy files of a model": {
        "_data_parallel/_sum.py": "x.read_bytes",
        "_processes/_tpus.py": "(device/x).read_text",
        "planning/_reach.py": "Path('/proc/sys/net/ipv4/ip_local_port_range')"
        ".read_text",
        "experiments/html_report.py": "STYLE_SHEET.read_text CODE.read_text",
        "experiments/pages.py": "page.read_text",
        "experiments/training/provenance.py": "file.read_text "
        "Path('/proc/cpuinfo').read_text",
        "docs/examples/fine_tuning.py": "file.read_bytes",
    },
}

# The constant behind each row of the table, by the marker of the row.
LIMITS = {
    "limit-notes": "decentral_jax.checkpoints._files.MAX_NOTES_BYTES",
    "limit-digests": "decentral_jax.checkpoints._files.MAX_DIGESTS_BYTES",
    "limit-metrics": "decentral_jax.metrics._files.MAX_FILE_BYTES",
    "limit-row": "decentral_jax.metrics._files.MAX_ROW_BYTES",
    "limit-text": "decentral_jax.data._text.MAX_TEXT_BYTES",
    "limit-trace": "decentral_jax.traces._MAX_BYTES",
    "limit-record": "decentral_jax.peers._records.MAX_FILE_BYTES",
    "limit-record-line": "decentral_jax.peers._records.MAX_LINE_BYTES",
    "limit-status": "decentral_jax._processes._rendezvous.MAX_MESSAGE_BYTES",
    "limit-frame": "decentral_jax.peers._wire.FRAME",
    "limit-report": "decentral_jax.peers._wire.MAX_REPORT_BYTES",
    "limit-manifest": "decentral_jax.sites._files.MAX_JSON_BYTES",
    "limit-untrained": "decentral_jax.sites._files.MAX_UNTRAINED_BYTES",
    "limit-header": "decentral_jax.sites._files.MAX_HEADER_BYTES",
    "limit-data": "experiments.limits.MAX_DATA_BYTES",
    "limit-result": "experiments.limits.MAX_RESULT_BYTES",
    "limit-settings": "experiments.limits.MAX_RECORD_BYTES",
}


def reading_calls(source):
    """Returns the names of all calls in a program that read without a limit."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):  # as in `from json import loads`
            imported = (f"{node.module}.{alias.name}" for alias in node.names)
            if not node.module.startswith(("decentral_jax", "experiments")):
                names += filter(READS.fullmatch, imported)
        if not isinstance(node, ast.Call):
            continue
        name = ast.unparse(node.func).replace(" ", "")
        is_open = name.rpartition(".")[2] == "open"
        if not (is_open or READS.fullmatch(name)):
            continue
        arguments = [ast.unparse(x) for x in (*node.args, *node.keywords)]
        # A copy of a value, as in `json.loads(json.dumps(value))`, reads nothing.
        is_copy = arguments and re.match(r"\w+\.dumps\(", arguments[0])
        writes = any(
            re.fullmatch(r"(mode=)?'[wax]b?'|os\.O_WRONLY", x) for x in arguments
        )
        opens = is_open and not writes
        if (READS.fullmatch(name) or opens) and not is_copy and name not in OWN_READERS:
            names.append(name)
    return names


@pytest.mark.parametrize(
    "source",
    [
        "json.loads(line)",
        "from json import load",
        "(folder / name).read_text()",
        "[line for line in open(path)]",
        "path.open('rb')",
        "np.load(path)",
        "gzip.decompress(content)",
        "socket.recv_json()",
    ],
)
def test_a_new_reader_would_be_found(source):
    assert len(reading_calls(source)) == 1


@pytest.mark.each_commit
def test_every_reader_is_bounded():
    found = [
        (path.relative_to(ROOT).as_posix().removeprefix("decentral_jax/"), name)
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("*.py")
        for name in reading_calls(path.read_text("utf-8"))
    ]
    expected = [
        (file, name)
        for files in BOUNDED.values()
        for file, names in files.items()
        for name in names.split()
    ]
    assert sorted(found) == sorted(expected), __doc__


def stated_limit(marker):
    """Returns the second cell of a row of the table."""
    return marked(marker).split(" | ")[1]


def test_the_table_states_the_limits_of_the_code():
    units = {"KiB": KIB, "MiB": MIB, "GiB": GIB}
    for marker, name in LIMITS.items():
        module, _, constant = name.rpartition(".")
        limit = getattr(importlib.import_module(module), constant)
        number, unit = re.match(r"(\d+) ([KMG]iB)", stated_limit(marker)).groups()
        assert int(number) * units[unit] == limit, marker
    assert stated_limit("limit-nesting") == f"{MAX_DEPTH} levels"
    assert stated_limit("limit-cell") == f"{MAX_CELL_LENGTH:,} characters"
    # No row is without a check.
    _, _, *rows = marked("size-limits").splitlines()
    assert len(rows) == len([*LIMITS, "limit-nesting", "limit-cell"])
