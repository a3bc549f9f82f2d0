"""A mock of a language model. Every eleventh request fails, and a scan is unreadable until it is repaired."""

import itertools

from fastapi import FastAPI, HTTPException

web, requests, repaired = FastAPI(), itertools.count(1), []


@web.get("/complete")
async def complete(prompt: str) -> str:
    if next(requests) % 11 == 0:
        raise HTTPException(429)
    if prompt == "scan" and not repaired:
        raise HTTPException(422)
    return prompt.upper()


@web.post("/repair")
async def repair() -> None:
    repaired.append(True)
