"""Small files in the formats of checkpoints. Each is made from the number of a save and random bytes."""

import io
import json
import pickle
import struct
import zipfile


def archive(members):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as z:
        for name, data in members.items():
            z.writestr(name, data)
    return out.getvalue()


def torch(n, noise):
    """What torch.save makes of {"save": n, "weights": a tensor of bytes}."""
    size, word = b"J" + struct.pack("<i", len(noise)), lambda s: b"X" + struct.pack("<I", len(s)) + s
    storage = b"(" + word(b"storage") + b"ctorch\nByteStorage\n" + word(b"0") + word(b"cpu") + size + b"tQ"
    tensor = (
        b"ctorch._utils\n_rebuild_tensor_v2\n("
        + storage
        + b"K\0"
        + size
        + b"\x85K\x01\x85\x89ccollections\nOrderedDict\n)RtR"
    )
    state = b"\x80\x02}(" + word(b"save") + b"K" + bytes([n]) + word(b"weights") + tensor + b"u."
    return archive(
        {
            "archive/data.pkl": state,
            "archive/byteorder": "little",
            "archive/data/0": noise,
            "archive/version": "3\n",
        }
    )


def safetensors(n, noise):
    head = json.dumps(
        {
            "__metadata__": {"save": str(n)},
            "w": {"dtype": "U8", "shape": [len(noise)], "data_offsets": [0, len(noise)]},
        }
    )
    head += " " * (-len(head) % 8)
    return struct.pack("<Q", len(head)) + head.encode() + noise


def npz(n, noise):
    head = f"{{'descr': '|u1', 'fortran_order': False, 'shape': ({len(noise)},), }}".ljust(117) + "\n"
    return archive(
        {f"save_{n}.npy": b"\x93NUMPY\x01\x00" + struct.pack("<H", len(head)) + head.encode() + noise}
    )


def hdf5(n, noise):
    """A true superblock, which gives the length of the file; what follows is no true group."""
    body = b"save %d\n" % n + noise
    return (
        b"\x89HDF\r\n\x1a\n"
        + struct.pack("<8BHHIqqqq40x", 0, 0, 0, 0, 0, 8, 8, 0, 4, 16, 0, 0, -1, 96 + len(body), -1)
        + body
    )


FORMATS = {
    "torch": torch,
    "safetensors": safetensors,
    "npz": npz,
    "hdf5": hdf5,
    "zip": lambda n, noise: archive({"data": json.dumps({"save": n}), "policy.pth": torch(n, noise)}),
    "distcp": lambda n, noise: torch(n, noise[::2]) + torch(n, noise[1::2]),
    "pickle": lambda n, noise: pickle.dumps({"save": n, "data": noise}, 4),
    "json": lambda n, noise: json.dumps({"save": n, "data": noise[::2].hex()}, indent=2).encode(),
    "yaml": lambda n, noise: f"save: {n}\ndata: x{noise[::2].hex()}\n".encode(),
    "raw": lambda n, noise: b"save %d\n" % n + noise,
}
