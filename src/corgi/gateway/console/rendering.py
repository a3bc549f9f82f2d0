"""The template environment. Every value is escaped, and its invisible characters are made visible."""

import shlex
import time
from functools import cache

import jinja2
from markupsafe import Markup

from corgi.base.support.formatting import format_bytes
from corgi.gateway.console import charts, formats, payloads


@cache
def environment() -> jinja2.Environment:
    """Return the environment, which compiles each template on first use."""
    templates = jinja2.Environment(
        loader=jinja2.PackageLoader("corgi.gateway.console"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_finalize,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.filters.update(
        number=formats.number,
        count=formats.count,
        rate=formats.rate,
        duration=formats.duration,
        ago=formats.ago,
        iso=formats.iso,
        text=formats.text_of,
        client=formats.client_name,
        bytes=format_bytes,
        shell=shlex.quote,
        preview=payloads.preview,
    )
    templates.globals.update(
        url=formats.url,
        message_url=formats.message_url,
        chart=charts.chart,
        sparkline=charts.sparkline,
        windows=charts.WINDOWS,
        task_of=payloads.task_of,
        now=time.time,
    )
    return templates


def compile_templates() -> None:
    """Compile all templates now, which would otherwise delay the first view of each page."""
    for name in environment().list_templates():
        environment().get_template(name)


def _finalize(value: object) -> object:
    return formats.visible(value) if isinstance(value, str) and not isinstance(value, Markup) else value
