"""The web console: server-rendered pages that the gateway serves. See docs/adr/0028-console.md."""
