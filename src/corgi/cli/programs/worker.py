"""``corgi worker``, for the reference and for shell completion. ``client/worker/command`` parses and runs it."""

from cyclopts import App, Parameter

from corgi.client.worker.command import worker

app = App(name="worker", default_command=worker, default_parameter=Parameter(negative=(), parse="^(?!connection_)"))
