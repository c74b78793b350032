"""Decide from a file's bytes whether it is whole: the table of formats, and `judge`.

A trainer is killed while it overwrites `policy.onnx`. The half that it leaves must not replace the whole file
on other machines. But holding back a whole file is worse, so in doubt the verdict is `UNKNOWN`.

Any bytes may begin a raw tensor or a text. So a signature that is short enough to occur by chance, such as
the `{` of safetensors or the `PARE` of `PARENT_ID`, counts only together with the format's suffix.
"""

import re
from collections.abc import Callable
from typing import BinaryIO, Final, NamedTuple

from ringgossip.content.kinds import Verdict, end_markers, gguf, npz, pickles, safetensors, torch_files, zips

HEAD_BYTES: Final = 1024  # what `format_of` needs


class Format(NamedTuple):
    """One file format. Its signatures are regular expressions for the start of a file."""

    name: str
    check: Callable[[BinaryIO, int], Verdict]  # takes the file at offset 0, and its size
    signature: bytes | None  # counts under any name
    suffixes: tuple[str, ...] = ()
    short_signature: bytes | None = None  # counts only with one of the suffixes
    is_checkpoint: bool = True  # False if a program may keep such a file open for a whole run, as a log.


_ZIP: Final = rb"PK\x03\x04"
_FIRST_MEMBER: Final = _ZIP + rb".{26}[^\x00-\x1f]*?"  # continues with the end of its name

SAFETENSORS: Final = Format(
    "safetensors file",
    safetensors.check,
    rb'.{4}\0{4}\{\s*"(__metadata__|([^"\\]|\\.)*"\s*:\s*\{\s*"(dtype|shape|data_offsets))"',
    (".safetensors",),
    rb".{4}\0{4}\{",
)

# The first row that matches is a file's format.
FORMATS: Final = (
    Format(
        "torch archive",
        torch_files.check_archive,
        _FIRST_MEMBER + rb"/(data\.pkl|version|byteorder)",
        (".pt", ".pth", ".ckpt", ".pt2"),
    ),
    Format("npz file", npz.check_archive, _FIRST_MEMBER + rb"\.npy", (".npz",)),
    Format("zip archive", zips.check, _ZIP, (".zip", ".keras")),
    SAFETENSORS,
    Format("NumPy array", npz.check_array, rb"\x93NUMPY", (".npy",)),
    Format("GGUF file", gguf.check, rb"GGUF([\x02\x03]\0\0\0|\0\0\0[\x02\x03])", (".gguf",), rb"\0{24}"),
    Format(
        "ONNX model",
        end_markers.check_onnx,
        # The IR version, the producer's name, and soon the graph with its first node.
        rb"\x08[\x03-\x1f]\x12.[ -~]{3}[\0-~]{0,200}?\x3a[\x80-\xff]{1,4}[\x01-\x7f]\x0a",
        (".onnx",),
        rb"\x08[\x01-\x1f]",
    ),
    Format("HDF5 file", end_markers.check_hdf5, rb"\x89HDF\r\n\x1a\n", (".h5", ".hdf5")),
    Format(
        "torch file",
        torch_files.check_legacy,
        rb"\x80[\x02-\x05](\x95.{8})?\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19",
    ),
    Format(
        "pickle",
        pickles.check,
        # A frame; or, perhaps in a tuple, a dict, a list, a class or a string. Before 2 there is no header.
        rb"\x80[\x04\x05]\x95...\0{5}|"
        rb"\x80[\x02\x03](\(|K.|M..){0,4}([}\]]q[\0\x01]|c[\w.]+\n\w+\n|X.\0\0\0[ -~])",
        (".pkl", ".pickle", ".joblib", ".pt", ".pth", ".ckpt"),
        rb"\x80[\x02-\x05]",
    ),
    Format(
        "Parquet file",
        end_markers.check_parquet,
        rb"PAR[1E](\x15|..\0\0)",  # the header of the first page, or its length if it is encrypted
        (".parquet",),
        rb"PAR[1E]",
        is_checkpoint=False,
    ),
    Format("tar archive", end_markers.check_tar, rb".{257}ustar(  )?\0", (".tar",), is_checkpoint=False),
    Format("gzip file", end_markers.check_gzip, rb"\x1f\x8b\x08", (".gz", ".tgz"), is_checkpoint=False),
    Format(
        "JSON file",
        end_markers.check_json,
        None,
        (".json",),
        # A log's line may begin with a bracket too, so an array needs a first value.
        rb'(\xef\xbb\xbf)?(\{\s*"|\[\s*([\[{"]|-?([\d.]+([eE][-+]?\d+)?|NaN|Infinity|null|true|false),))',
        is_checkpoint=False,
    ),
    Format("msgpack file", end_markers.check_msgpack, None, (".msgpack",), rb".", is_checkpoint=False),
)

# A writer that is killed before its first flush leaves an empty file. An empty `.json` may be a report.
_NEVER_EMPTY: Final = {suffix for row in FORMATS if row.signature for suffix in row.suffixes}
_SUFFIXES: Final = {suffix for row in FORMATS for suffix in row.suffixes}
# `split` cuts `train.tar` into `train.tar.aa` and so on. The first part is finished, and looks truncated.
_FIRST_PART: Final = re.compile(
    rf"({'|'.join(map(re.escape, sorted(_SUFFIXES)))})[._-]((part|split)[._-]?(a+|0*[01])|aa+|00+|00+1)\Z"
)
_SIGNATURES: Final = {
    signature: re.compile(signature, re.DOTALL)
    for row in FORMATS
    for signature in (row.signature, row.short_signature)
    if signature
}


_ANY_SIGNATURE: Final = re.compile(
    b"|".join(b"(?:%b)" % row.signature for row in FORMATS if row.signature), re.DOTALL
)


class Judgement(NamedTuple):
    """The result of `judge`."""

    verdict: Verdict
    flaw: str = ""  # only if it is truncated: a sentence without its subject, such as "is empty"


def format_of(head: bytes, suffix: str) -> Format | None:
    """Return the format of a file with these first `HEAD_BYTES` and this suffix; None if it has none."""
    if suffix not in _SUFFIXES and not _ANY_SIGNATURE.match(head):
        return None  # Most files of a data set end here.
    for row in FORMATS:
        if row.signature and _SIGNATURES[row.signature].match(head):
            return row
        if row.short_signature and suffix in row.suffixes and _SIGNATURES[row.short_signature].match(head):
            return row
    return None


def judge(file: BinaryIO, size: int, name: str, *, replaces_content: bool = False) -> Judgement:
    """Return whether a file of `size` bytes is whole. Blocks, and may raise `OSError`.

    It reads headers and ends, and no checksums. Only gzip, msgpack and arrays of objects are read through, up
    to 1 GiB, and JSON up to 16 MiB.
    """
    suffix = "".join(name.rpartition(".")[1:])
    if size == 0 and suffix in (_SUFFIXES if replaces_content else _NEVER_EMPTY):
        return Judgement(Verdict.TRUNCATED, "is empty")
    if _FIRST_PART.search(name):
        return Judgement(Verdict.UNKNOWN)
    file.seek(0)
    found = format_of(file.read(HEAD_BYTES), suffix)
    if found is None:
        return Judgement(Verdict.UNKNOWN)
    file.seek(0)
    verdict = found.check(file, size)
    if verdict is Verdict.TRUNCATED:
        return Judgement(verdict, f"is a truncated {found.name}")
    return Judgement(verdict)
