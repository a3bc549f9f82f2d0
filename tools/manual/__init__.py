"""The build of the manual's site."""
