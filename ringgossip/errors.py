"""The package's exceptions, grouped by who must act.

    RinggossipError
      UsageError           the caller: a wrong argument, name or file         exit 2
        ConfigError        the author of the configuration file               exit 2
      OperationFailed      the operator: a valid request failed at run time   exit 1
        ArtifactRefused    the artifact's author: it is incomplete or unsafe
        StoreError         the owner of the disk
        CredentialsError   the person who enrolled this node
        TimedOut           no action yet: the operation may still complete
        SnapshotPostponed  no action yet: the database is locked, or its writer would be blocked
        PeerGone           the caller: the peer was closed or is not running
      PeerMisbehaved       a remote peer: handled internally, counted and reported as an event

Messages are one line and say what to do next.
"""

from typing import Self


class RinggossipError(Exception):
    """The base class of all errors that ringgossip raises deliberately."""

    exit_code = 1
    # The parts of the message, for callers that show them apart. Both are empty unless `because` made it.
    cause = ""
    remedy = ""

    @classmethod
    def because(cls, cause: str, remedy: str, joint: str = ": ") -> Self:
        """Return an error whose message is `cause`, `joint` and `remedy`."""
        error = cls(f"{cause}{joint}{remedy}")
        error.cause, error.remedy = cause, remedy
        return error


class UsageError(RinggossipError, ValueError):
    """An argument is invalid. Nothing was changed."""

    exit_code = 2


class ConfigError(UsageError):
    """A configuration file is invalid. The message gives the file, line and column."""


class OperationFailed(RinggossipError):
    """A valid request could not be completed."""


class ArtifactRefused(OperationFailed):
    """A file was not published, or not made visible, because its contents failed a check."""


class StoreError(OperationFailed):
    """The data folder is locked, full, damaged or belongs to another node."""


class CredentialsError(OperationFailed):
    """Certificates or keys are missing, expired or from another cluster."""


class TimedOut(OperationFailed):
    """The timeout expired before the operation completed."""


class SnapshotPostponed(OperationFailed):
    """A snapshot of a live database was postponed. The message says why and how to adjust the writer."""


class PeerGone(OperationFailed):
    """The peer was closed, or no peer is running on this data folder."""


class PeerMisbehaved(RinggossipError):
    """Data from another machine violated the protocol."""


def only_error(group: BaseException) -> BaseException:
    """Unwrap nested exception groups that hold a single error; otherwise return `group` unchanged."""
    error = group
    while isinstance(error, BaseExceptionGroup):
        if len(error.exceptions) != 1:
            return group
        error = error.exceptions[0]
    return error
