"""Typed topics whose jobs have typed results: ``mq.topic(name, type).returning(type)``."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Unpack

from corgi.client.arguments import Duration
from corgi.client.codecs import Codec
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.defaults import CONCURRENCY
from corgi.client.consume.handlers.runner import BlockingHandler, Handler, RunStatistics
from corgi.client.consume.options import HandlerOptions
from corgi.client.job_ids import named, parse_id
from corgi.client.messages import Message
from corgi.client.publish.publishing import Item, Key, check_items
from corgi.client.results.batches import BatchOptions, JobBatch
from corgi.client.results.job import SubmittedJob
from corgi.client.results.options import RequestOptions, SubmitOptions
from corgi.client.values.supplements import headers_for


class JobTopic[V, R]:
    """A topic whose jobs have one type, and whose results have another. Get it from `Topic.returning`."""

    def __init__(
        self,
        mq: ConsumerApi,
        name: str,
        codecs: tuple[Codec[V], Codec[R]],
        encode_item: Callable[[Any], Item],
        decode: Callable[[Message[bytes]], Message[V]],
    ) -> None:
        self._mq = mq
        self._name = name
        self._jobs, self._results = codecs
        self._encode_item = encode_item
        self._decode = decode

    async def submit(self, value: V, **options: Unpack[SubmitOptions]) -> SubmittedJob[R]:
        """Like `Corgi.submit`. Also raises `codec` if the value cannot be encoded."""
        encoded = self._encode(value, options)
        return await self._mq._submitter.submit(self._name, encoded, self._results.decode, options)

    def job(self, id: str) -> SubmittedJob[R]:
        """Like `Corgi.job`, with a decoded result."""
        return SubmittedJob(self._mq._submitter.watch, parse_id(id), self._results.decode)

    def named(self, name: str) -> SubmittedJob[R]:
        """Like `Corgi.named`, with a decoded result."""
        return SubmittedJob(self._mq._submitter.watch, named(self._name, name), self._results.decode)

    async def request(self, value: V, *, timeout: Duration = "10s", **options: Unpack[RequestOptions]) -> R:
        """Like `Corgi.request`, with a decoded result."""
        encoded = self._encode(value, options)
        return await self._mq._submitter.request(self._name, encoded, self._results.decode, timeout, options)

    async def submit_batch(
        self,
        items: Iterable[V | tuple[Key, V] | Message[V]],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> JobBatch[R]:
        """Like `Corgi.submit_batch`. If a value cannot be encoded, this raises `codec` and submits nothing."""
        check_items(items)
        options = BatchOptions(then, priority, dedup_id, dedup_for)
        return await self._mq._batches.submit(self._name, map(self._encode_item, items), self._results.decode, options)

    def batch(self, id: str) -> JobBatch[R]:
        """Like `Corgi.batch`, with decoded results."""
        return self._mq._batches.resume(id, self._results.decode)

    async def run(
        self,
        handler: Handler[V] | BlockingHandler[V],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: bool = False,
        stop: asyncio.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Like `Corgi.run`, with typed results. A job whose result cannot be encoded is dead-lettered."""
        options["results"] = self._results
        return await self._mq.run(
            handler, self._name, group=group, concurrency=concurrency, threads=threads, stop=stop, decode=self._decode,
            **options,
        )  # fmt: skip

    def _encode(self, value: V, options: RequestOptions) -> bytes:
        """Encode a job, and add its supplement to the options."""
        encoded = self._jobs.encode(value)
        if (headers := headers_for(encoded, options.get("headers"))) is not None:
            options["headers"] = headers
        return encoded
