"""Strings with the shapes of real tokens. They are drawn at run time, so that no scanner finds one here."""

import io
import pickle
import random
import string
import zipfile
from contextlib import contextmanager
from unittest import mock

from ringgossip.storage.files import secret_search

LINES = b"".join(b"step %06d: the loss is 0.5\n" % step for step in range(2400))  # more than 64 KiB
HEX = "0123456789abcdef"
BASE62 = string.ascii_letters + string.digits


def drawn(length, characters=string.ascii_letters):
    return "".join(random.Random(length).choices(characters, k=length))


def hub_token():
    return f"hf_{drawn(34)}"


def training_args(token, protocol=2, is_zip=True):
    """Return a `training_args.bin` in either format of `torch.save`."""
    pickled = pickle.dumps({"output_dir": "out", "hub_token": token, "seed": 42}, protocol)
    if not is_zip:
        return pickle.dumps(1001, protocol) + pickled
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr(zipfile.ZipInfo("training_args/data.pkl"), pickled)
        archive.writestr(zipfile.ZipInfo("training_args/version"), "3\n")
    return packed.getvalue()


@contextmanager
def knowing_no_token():
    """Let the peers of this process send tokens, as an earlier release did."""
    with (
        mock.patch.object(secret_search, "find_token", return_value=None),
        mock.patch.object(secret_search, "_key_in", return_value=""),
        mock.patch.dict("ringgossip.storage.files.secret_files._searched"),
    ):
        yield
