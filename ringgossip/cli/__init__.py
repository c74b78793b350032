"""The command line entry point: run one command, and turn errors into a message and an exit code.

Exit codes: 0 success, 1 failure or condition not met yet, 2 usage or configuration error, 130 Ctrl-C. Errors
go to standard error even with `--json`, so standard output holds one JSON object or nothing. A traceback
means a bug in ringgossip.
"""

import gc
import io
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ringgossip._base.inherited_signals import reset_sigchld
from ringgossip.errors import RinggossipError, only_error

if TYPE_CHECKING:
    import click

INTERRUPTED = 130
OWN_PROCESS = object()  # as the `obj` of click's context: the command is all that this process runs


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command in `arguments` (default: `sys.argv`) and return its exit code."""
    if arguments is not None:
        return _run(arguments)
    _reopen_closed_streams()
    reset_sigchld()
    _escape_unencodable()
    try:
        return _run(sys.argv[1:], OWN_PROCESS)
    finally:
        # Skip the garbage collection at interpreter exit: it costs a sixth of a peer's CPU time.
        gc.freeze()


def _reopen_closed_streams() -> None:
    """Open /dev/null for standard streams that the caller closed (`>&-`), so no file reuses their fds."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123  For as long as we run.


def _escape_unencodable() -> None:
    """Make standard output escape what the locale's encoding lacks, as standard error does."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def _run(arguments: Sequence[str], process: object = None) -> int:
    import click

    from ringgossip.cli.app import app

    try:
        try:
            code = app.main(arguments, prog_name="ringgossip", standalone_mode=False, obj=process)
            sys.stdout.flush()
            return code if isinstance(code, int) else 0
        except BaseExceptionGroup as group:
            # Trio wraps task errors in nested groups; report a user's mistake as a single error.
            raise only_error(group) from None
    except RinggossipError as error:
        return _fail(str(error), error.exit_code)
    except click.exceptions.Abort, KeyboardInterrupt:
        return _fail("stopped", INTERRUPTED)
    except click.ClickException as error:
        return _fail(_usage(error), error.exit_code)
    except UnicodeEncodeError as error:
        from ringgossip.cli.output import encoding_error

        return _fail(str(encoding_error(error)), 1)
    except BrokenPipeError:
        # The reader (`| head`) closed the pipe. Stop the interpreter from flushing into it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except OSError as error:
        # A disk or socket error is a problem for the operator, not a bug: no traceback.
        where = f"{error.filename}: " if error.filename else ""
        return _fail(f"{where}{error.strerror or error}", 1)


def _usage(error: "click.ClickException") -> str:
    """Return click's error message with a pointer to `--help`."""
    context = getattr(error, "ctx", None)
    hint = f" (see `{context.command_path} --help`)" if context else ""
    return f"{error.format_message().rstrip('.')}{hint}"


def _fail(text: str, code: int) -> int:
    from ringgossip._base.text import printable

    for line in text.splitlines() or [""]:
        print(f"error: {printable(line)}", file=sys.stderr)
    return code
