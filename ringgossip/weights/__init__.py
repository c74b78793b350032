"""Send and store a model as differences of numbers: each chunk of a save is encoded once, on any core.

| step | where |
|---|---|
| a chunk is subtracted from the reader's older one | `encodings.py`, `floats.py`, `float_planes.py` |
| the author does that while it hashes the save | `save_encoder.py` |
| several chunks of a link are encoded or decoded at once | `codec_threads.py` |
| sender and receiver keep the *frame* that results | `frame_files.py` |
| other workers get that frame, and the history stores it as its reverse | `frames.py` |

This package knows no store and no network. `storage/holdings/weight_deltas.py` finds the frame for a request,
and `storage/upkeep/loans.py` delivers a model without waiting for a second copy.
"""
