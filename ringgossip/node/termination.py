"""Watch for notices that this machine is about to be terminated.

A notice is a file that appears, a URL that returns 200, or an entry in the cloud provider's
metadata service. Notices come 30 seconds to an hour ahead, and one may follow
another: for example, maintenance in an hour, then a preemption in 30 seconds.

Sources: Amazon EC2 User Guide, Spot Instance interruption notices; Google Compute
Engine, Create and use Spot VMs, and Query metadata server for maintenance event
notices; Microsoft Azure, Scheduled Events for Linux VMs.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from ringgossip.config.settings import Termination
from ringgossip.errors import OperationFailed
from ringgossip.events import Event, TerminationNoticesUnavailable

# Azure may take two minutes to answer the first request. A longer silence means a real problem.
_SILENCE = 150.0

# A termination notice: (description, seconds available for draining). None means the configured drain time.
Notice = tuple[str, float | None]


async def watch_termination(
    termination: Termination,
    noticed: Callable[[str, float | None], Awaitable[None]],
    tell: Callable[[Event], None],
    silence: float = _SILENCE,
) -> None:
    """Await `noticed` for every new notice; return at once if no source of notices is configured.

    If the provider gives no valid answer for `silence` seconds, emit one event through `tell`.
    """
    async with trio.open_nursery() as nursery:
        for poll in _pollers(termination):
            nursery.start_soon(_watch, poll, termination.every_seconds, noticed, tell, silence)


def _pollers(termination: Termination) -> list[Callable[[], Notice | None]]:
    """Return a blocking poll function for each configured source of notices."""
    pollers: list[Callable[[], Notice | None]] = []
    if termination.file is not None:
        pollers.append(partial(_file_notice, termination.file))
    if termination.url is not None:
        pollers.append(partial(url_notice, termination.url))
    if termination.provider is not None:
        pollers.append(partial(provider_notice, termination.provider, termination.endpoint))
    return pollers


async def _watch(
    poll: Callable[[], Notice | None],
    interval: float,
    noticed: Callable[[str, float | None], Awaitable[None]],
    tell: Callable[[Event], None],
    silence: float,
) -> None:
    seen: set[str] = set()
    answered: float | None = trio.current_time()  # None once the outage has been reported
    while True:
        try:
            notice = await trio.to_thread.run_sync(poll, abandon_on_cancel=True)
        except OperationFailed as error:
            if answered is not None and trio.current_time() - answered >= silence:
                answered = None
                tell(TerminationNoticesUnavailable(str(error)))
        else:
            answered = trio.current_time()
            if notice is not None and notice[0] not in seen:
                seen.add(notice[0])
                await noticed(*notice)
        await trio.sleep(interval)


def _file_notice(path: Path) -> Notice | None:
    try:
        return (str(path), None) if path.exists() else None
    except OSError:
        return None


# --- over HTTP -----------------------------------------------------------------------------

_TIMEOUT = 2.0  # seconds; the service runs on the VM's own host
_MAX_BODY = 1024 * 1024  # bytes read from a response


def url_notice(url: str) -> tuple[str, None] | None:
    """Return a notice if `url` responds with status 200."""
    try:
        _call(url)
    except (OSError, ValueError):
        return None
    return url, None


def provider_notice(provider: str, endpoint: str | None) -> tuple[str, float] | None:
    """Return the provider's notice and the seconds available for draining; None if there is no notice.

    Raises `OperationFailed` if the metadata service does not answer as documented.
    """
    service = _SERVICES[provider]
    base = (endpoint or service.endpoint).rstrip("/")
    try:
        notice_text = service.look(base)
    except OSError as error:
        raise OperationFailed(f"no answer from {base}: {error.strerror or error}") from None
    except (ValueError, LookupError, TypeError):
        raise OperationFailed(f"{base} does not answer as {provider} documents it") from None
    return None if notice_text is None else (f"{provider}: {notice_text}", service.seconds)


class _Status(OSError):
    """An HTTP response with an error status."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


def _call(url: str, headers: Mapping[str, str] | None = None, method: str = "GET") -> str:
    """Return the body of a 200 response. Raises `OSError` on failure, `ValueError` for a bad response."""
    # Imported lazily, because urllib costs memory.
    from http.client import HTTPException
    from urllib.error import HTTPError, URLError
    from urllib.request import ProxyHandler, Request, build_opener

    # Bypass proxies: the address is local to this machine, and a proxy would answer for its own host.
    opener = build_opener(ProxyHandler({}))
    try:
        request = Request(url, headers=dict(headers or {}), method=method)
        with opener.open(request, timeout=_TIMEOUT) as answer:
            if answer.status != 200:
                raise ValueError(f"{url} answers with status {answer.status}")
            return str(answer.read(_MAX_BODY), "utf-8", "replace")
    except HTTPError as error:
        error.close()
        raise _Status(error.code, str(error)) from None
    except URLError as error:
        raise error.reason if isinstance(error.reason, OSError) else OSError(error.reason) from None
    except OSError:
        raise
    except HTTPException as error:
        raise ValueError(str(error)) from None


# --- the providers' metadata services -------------------------------------------------------------


def _aws(endpoint: str) -> str | None:
    """Poll EC2's IMDSv2 with a fresh session token. A 404 means that no interruption is planned."""
    latest = f"{endpoint}/latest"
    token = _call(f"{latest}/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
    try:
        answer = _call(f"{latest}/meta-data/spot/instance-action", {"X-aws-ec2-metadata-token": token})
    except _Status as error:
        if error.code == 404:
            return None
        raise
    action = json.loads(answer)
    return f"{action['action']} at {action['time']}"


def _gcp(endpoint: str) -> str | None:
    """Poll GCP's metadata server. A live migration is not a notice, because the VM keeps running."""
    instance, headers = f"{endpoint}/computeMetadata/v1/instance", {"Metadata-Flavor": "Google"}
    preempted = _call(f"{instance}/preempted", headers).strip()
    if preempted == "TRUE":
        return "preempted"
    if preempted != "FALSE":
        raise ValueError(f"instance/preempted is {preempted[:40]!r}, neither TRUE nor FALSE")
    event = _call(f"{instance}/maintenance-event", headers).strip()
    return event if event == "TERMINATE_ON_HOST_MAINTENANCE" else None


# Azure event types that count as termination. `Redeploy` is one, because the VM loses its local disk.
_AZURE_LEAVES = ("Preempt", "Terminate", "Redeploy")


def _azure(endpoint: str) -> str | None:
    """Poll Azure's Scheduled Events. They cover the placement group, so filter them by `Resources`."""
    headers = {"Metadata": "true"}
    answer = json.loads(_call(f"{endpoint}/metadata/scheduledevents?api-version=2020-07-01", headers))
    leaving = [event for event in answer["Events"] if event["EventType"] in _AZURE_LEAVES]
    if not leaving:
        return None
    name = _azure_name(endpoint, headers)
    for event in leaving:
        if name is None or name in (str(resource).casefold() for resource in event["Resources"]):
            return f"{event['EventType']}, event {event['EventId']}"
    return None


def _azure_name(endpoint: str, headers: Mapping[str, str]) -> str | None:
    """Return this VM's name, or None if it is unavailable; the caller then treats every event as ours."""
    try:
        name = _call(f"{endpoint}/metadata/instance/compute/name?api-version=2021-02-01&format=text", headers)
    except (OSError, ValueError):
        return None
    return name.strip().casefold() or None


@dataclass(frozen=True, slots=True)
class _Service:
    """A provider's metadata service: its URL, its poll function, and the time available for draining."""

    endpoint: str
    look: Callable[[str], str | None]
    seconds: float  # the shortest documented notice, minus one poll interval and time to shut down


_SERVICES: Mapping[str, _Service] = {
    "aws": _Service("http://169.254.169.254", _aws, 110.0),
    "gcp": _Service("http://metadata.google.internal", _gcp, 22.0),
    "azure": _Service("http://169.254.169.254", _azure, 22.0),
}
