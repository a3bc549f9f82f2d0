"""The I/O-free core of the client: routing, batching, retries and consumer positions.

Both the asyncio shell and the simulator drive it. Events arrive as method calls, and effects leave through the ports in
``links``. Time comes from a clock port, and the next deadline is an output. Nothing here blocks or opens a socket.
"""
