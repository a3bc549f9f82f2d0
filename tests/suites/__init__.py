"""The pytest plugins that divide the tests into suites, and keep `make test` independent of the machine."""
