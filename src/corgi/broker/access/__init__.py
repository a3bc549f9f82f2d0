"""Who is connected and what they may do, and the declaration with which a service accepts a request."""
