"""The parts of record batches: headers, codecs, digests, and the chunks and objects that hold them."""
