"""The pages of the console, one module per section. Each module exports a table of ``ROUTES``."""
