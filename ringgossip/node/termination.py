"""Watch for notices that this machine is about to be terminated.

A notice is a file that appears, a URL that returns 200, or an entry in the cloud provider's
metadata service. Notices come 30 seconds to an hour ahead, and one may follow
another: for example, maintenance in an hour, then a preemption in 30 seconds.

Sources: Amazon EC2 User Guide, Spot Instance interruption notices, and instance rebalance
recommendations; Google Compute Engine, Create and use Spot VMs, and Query metadata server for
maintenance event notices; Microsoft Azure, Scheduled Events for Linux VMs.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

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
    emit: Callable[[Event], None],
    silence: float = _SILENCE,
) -> None:
    """Run `noticed` for every new notice; return at once if no source of notices is configured.

    If the provider gives no valid answer for `silence` seconds, emit one event through `emit`.
    """
    async with trio.open_nursery() as nursery:

        def start(text: str, seconds: float | None) -> None:
            nursery.start_soon(noticed, text, seconds)  # Polling goes on during a drain.

        for poll in _pollers(termination):
            nursery.start_soon(_watch, poll, termination.every_seconds, start, emit, silence)


def _pollers(termination: Termination) -> list[Callable[[], list[Notice]]]:
    """Return a blocking poll function for each configured source of notices."""
    pollers: list[Callable[[], list[Notice]]] = []
    if termination.file is not None:
        pollers.append(partial(_file_notices, termination.file))
    if termination.url is not None:
        pollers.append(partial(url_notices, termination.url))
    if termination.provider is not None:
        pollers.append(partial(provider_notices, termination.provider, termination.endpoint))
    return pollers


async def _watch(
    poll: Callable[[], list[Notice]],
    interval: float,
    noticed: Callable[[str, float | None], None],
    emit: Callable[[Event], None],
    silence: float,
) -> None:
    seen: set[str] = set()
    answered: float | None = trio.current_time()  # None once the outage has been reported
    while True:
        try:
            notices = await trio.to_thread.run_sync(poll, abandon_on_cancel=True)
        except OperationFailed as error:
            if answered is not None and trio.current_time() - answered >= silence:
                answered = None
                emit(TerminationNoticesUnavailable(str(error)))
        else:
            answered = trio.current_time()
            for text, seconds in notices:
                if text not in seen:
                    noticed(text, seconds)
            seen = {text for text, _ in notices}  # A notice may be cancelled, and come again.
        await trio.sleep(interval)


def _file_notices(path: Path) -> list[Notice]:
    try:
        return [(str(path), None)] if path.exists() else []
    except OSError:
        return []


# --- over HTTP -----------------------------------------------------------------------------

_TIMEOUT = 2.0  # seconds; the service runs on the VM's own host
_MAX_BODY = 1024 * 1024  # bytes read from a response


def url_notices(url: str) -> list[Notice]:
    """Return a notice if `url` responds with status 200."""
    try:
        _call(url)
    except OSError, ValueError:
        return []
    return [(url, None)]


def provider_notices(provider: str, endpoint: str | None) -> list[Notice]:
    """Return the provider's current notices.

    Raises `OperationFailed` if the metadata service does not answer as documented.
    """
    service = _SERVICES[provider]
    base = (endpoint or service.endpoint).rstrip("/")
    try:
        texts = service.poll(base)
    except OSError as error:
        raise OperationFailed(f"no answer from {base}: {error.strerror or error}") from None
    except ValueError, LookupError, TypeError:
        raise OperationFailed(f"{base} does not answer as {provider} documents it") from None
    return [(f"{provider}: {text}", service.seconds) for text in texts]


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


def _aws(endpoint: str) -> list[str]:
    """Poll EC2 for an interruption, or else for a rebalance recommendation, which often precedes one."""
    latest, headers = f"{endpoint}/latest", {}
    # With a hop limit of 1, the token never reaches a container. Requests without one (IMDSv1) may work.
    with suppress(OSError):
        token = _call(f"{latest}/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
        headers["X-aws-ec2-metadata-token"] = token
    if action := _aws_item(f"{latest}/meta-data/spot/instance-action", headers):
        return [f"{action['action']} at {action['time']}"]
    if advice := _aws_item(f"{latest}/meta-data/events/recommendations/rebalance", headers):
        return [f"rebalance recommended at {advice['noticeTime']}"]
    return []


def _aws_item(url: str, headers: Mapping[str, str]) -> Any:
    """Return a JSON item of EC2's metadata, or None if it is absent."""
    try:
        return json.loads(_call(url, headers))
    except _Status as error:
        if error.code == 404:
            return None
        if error.code == 401 and not headers:
            raise OSError(
                "it requires a token (IMDSv2), but none arrives; for a container, run `aws ec2 "
                "modify-instance-metadata-options --instance-id ID --http-put-response-hop-limit 2`"
            ) from None
        raise


def _gcp(endpoint: str) -> list[str]:
    """Poll GCP's metadata server. A live migration is not a notice, because the VM keeps running."""
    instance, headers = f"{endpoint}/computeMetadata/v1/instance", {"Metadata-Flavor": "Google"}
    preempted = _call(f"{instance}/preempted", headers).strip()
    if preempted == "TRUE":
        return ["preempted"]
    if preempted != "FALSE":
        raise ValueError(f"instance/preempted is {preempted[:40]!r}, neither TRUE nor FALSE")
    event = _call(f"{instance}/maintenance-event", headers).strip()
    return [event] if event == "TERMINATE_ON_HOST_MAINTENANCE" else []


# Azure event types that count as termination. `Redeploy` is one, because the VM loses its local disk.
_AZURE_LEAVES = ("Preempt", "Terminate", "Redeploy")


def _azure(endpoint: str) -> list[str]:
    """Poll Azure's Scheduled Events. They cover the placement group, so filter them by `Resources`."""
    headers = {"Metadata": "true"}
    answer = json.loads(_call(f"{endpoint}/metadata/scheduledevents?api-version=2020-07-01", headers))
    leaving = [event for event in answer["Events"] if event["EventType"] in _AZURE_LEAVES]
    if not leaving:
        return []
    name = _azure_name(endpoint, headers)
    return [
        f"{event['EventType']}, event {event['EventId']}"
        for event in leaving
        if name is None or name in (str(resource).casefold() for resource in event["Resources"])
    ]


def _azure_name(endpoint: str, headers: Mapping[str, str]) -> str | None:
    """Return this VM's name, or None if it is unavailable; the caller then treats every event as ours."""
    try:
        name = _call(f"{endpoint}/metadata/instance/compute/name?api-version=2021-02-01&format=text", headers)
    except OSError, ValueError:
        return None
    return name.strip().casefold() or None


@dataclass(frozen=True, slots=True)
class _Service:
    """A provider's metadata service: its URL, its poll function, and the time available for draining."""

    endpoint: str
    poll: Callable[[str], list[str]]
    seconds: float  # the shortest documented notice, minus one poll interval and time to shut down


_SERVICES: Mapping[str, _Service] = {
    "aws": _Service("http://169.254.169.254", _aws, 110.0),
    "gcp": _Service("http://metadata.google.internal", _gcp, 22.0),
    "azure": _Service("http://169.254.169.254", _azure, 22.0),
}
