"""The HTTP API: publishing, timed leases, listings, and the controls of jobs, queues and filters."""

from types import SimpleNamespace

import httpx

import corgi
from corgi import QueueStats
from corgi.gateway.limits import WAIT_S_MAX
from model.real.process_site import LeaseOverlay, Overlay, ProcessSite
from waiting import PATIENCE_S


class GatewaySite(ProcessSite):
    has_gateway = True

    async def prepare(self):
        options = {"timeout": PATIENCE_S, "trust_env": False, "verify": False}
        limits = httpx.Limits(max_keepalive_connections=0)  # the gateway could close an idle one as it is reused
        client = httpx.AsyncClient(base_url=self.processes.gateway_url, limits=limits, **options)
        self.http = await self.resources.enter_async_context(client)


class HttpSite(GatewaySite):
    name = "http"

    async def connect(self):
        return _Client(self, await super().connect())

    async def request(self, method, path, body=None, **query):
        """Return the response's document, or raise its problem as the SDK would."""
        given = {name: value for name, value in query.items() if value is not None}
        response = await self.http.request(method, f"/v1/{path}", json=body, params=given)
        document = response.json() if response.content else None
        if response.is_error:
            raise _error(document)
        return document


class _Client(Overlay):
    def __init__(self, site, sdk):
        super().__init__(site, sdk)
        self.leases = _Leases(site, sdk.leases)
        self.jobs = _Jobs(site, sdk.jobs)
        self.queues = _Queues(site, sdk.queues)
        self.groups = _Groups(site, sdk.groups)

    async def publish(self, topic, value, **options):
        if options.keys() - {"key", "headers", "priority", "delay"} or not isinstance(options.get("headers"), dict):
            return await self.sdk.publish(topic, value, **options)
        [result] = await self._publish(topic, [options | {"value": value, "delay": _duration(options.get("delay"))}])
        if isinstance(result, corgi.CorgiError):
            raise result
        return SimpleNamespace(duplicate=result.get("duplicate", False))

    async def publish_many(self, topic, messages):
        return await self._publish(topic, [_document(message) for message in messages])

    async def _publish(self, topic, messages):
        """Return the receipt or the error of each message."""
        results = (await self.site.request("POST", f"topics/{topic}/batch", {"messages": messages}))["results"]
        self.site.traffic["published"] += sum("error" not in result for result in results)
        return [_error(result["error"]) if "error" in result else result for result in results]


class _Leases(LeaseOverlay):
    async def receive(self, topic, *, wait, lease, **query):
        query |= {"wait": _duration(min(wait, WAIT_S_MAX)), "lease": _duration(lease)}
        messages = (await self.site.request("POST", f"topics/{topic}/receive", **query))["messages"]
        self.site.traffic["delivered"] += len(messages)
        return [corgi.Leased(_message(one), one["attempt"], one["receipt"]) for one in messages]

    async def give(self, topic, verdict):
        entries = {
            "ack": verdict.receipt,
            "reject": {"receipt": verdict.receipt},
            "retry": {"receipt": verdict.receipt, "delay": _duration(verdict.after)},
            "extend": {"receipt": verdict.receipt, "lease": _duration(verdict.after)},
        }
        await self.site.request("POST", f"topics/{topic}/settle", {verdict.action: [entries[verdict.action]]})
        self.site.traffic["settled"] += verdict.action != "extend"


class _Jobs(Overlay):
    async def list(self, topic, **query):
        page = await self.site.request("GET", f"topics/{topic}/jobs", **query)
        items = [SimpleNamespace(**item | {"message": _message(item["message"])}) for item in page["items"]]
        return SimpleNamespace(items=items, next=page["next"])

    async def cancel(self, job, **query):
        return SimpleNamespace(**await self.site.request("POST", "jobs/cancel", job=job, **query))

    async def run_now(self, job, **query):
        await self.site.request("POST", "jobs/run-now", job=job, **query)

    async def run_all_now(self, topic, **query):
        return (await self.site.request("POST", f"topics/{topic}/jobs/run-now", **query))["count"]


class _Queues(Overlay):
    async def stats(self, topic, **query):
        return QueueStats(**await self.site.request("GET", f"topics/{topic}/queues/stats", **query))

    async def peek(self, topic, key, **query):
        return list(map(_message, await self.site.request("GET", f"topics/{topic}/queue/messages", key=key, **query)))

    async def controls(self, topic, **query):
        controls = await self.site.request("GET", f"topics/{topic}/queues/controls", **query)
        return SimpleNamespace(**controls | {"paused_keys": [key.encode() for key in controls["paused_keys"]]})

    async def configure(self, topic, *, group, **limits):
        await self.site.request("PATCH", f"topics/{topic}/queues/controls", limits, group=group)

    async def pause(self, topic, **query):
        await self.site.request("POST", f"topics/{topic}/queues/pause", **query)

    async def resume(self, topic, **query):
        await self.site.request("POST", f"topics/{topic}/queues/resume", **query)

    async def purge(self, topic, key, **query):
        return (await self.site.request("POST", f"topics/{topic}/queue/purge", key=key, **query))["purged"]

    async def purge_all(self, topic, *, group, delayed):
        if not delayed:
            return await self.sdk.purge_all(topic, group=group, delayed=False)
        return (await self.site.request("POST", f"topics/{topic}/queues/purge", group=group))["purged"]


class _Groups(Overlay):
    async def get_filter(self, group, topic):
        return (await self.site.request("GET", f"groups/{group}/filters/{topic}"))["filter"]

    async def set_filter(self, group, topic, rules):
        await self.site.request("PUT", f"groups/{group}/filters/{topic}", {"filter": rules})

    async def remove_filter(self, group, topic):
        await self.site.request("DELETE", f"groups/{group}/filters/{topic}")


def _error(problem):
    return corgi.CorgiError(problem["code"], problem["detail"], in_doubt=problem.get("in_doubt"))


def _duration(seconds):
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def _document(message):
    headers = {name: value.decode() for name, value in message.headers}
    return {"key": message.key and message.key.decode(), "value": message.value.decode(), "headers": headers}


def _message(document):
    place = {name: document[name] for name in ("topic", "partition", "offset")}
    content = {name: document[name].encode() for name in ("key", "value") if name in document}
    headers = tuple((name, value and value.encode()) for name, value in document.get("headers", {}).items())
    return corgi.Message(**place, **content, headers=headers)
