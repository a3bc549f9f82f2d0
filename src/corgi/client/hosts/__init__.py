"""A worker's duties towards the libraries of its program. No module here imports a library that the program has not."""
