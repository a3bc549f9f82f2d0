"""The limits of consumer group requests."""

NAME_CHARS_MAX = 249
# The metadata of a cursor that only follows an offset in a database. Like all notes, another consumer drops it.
DATABASE_NOTE = "corgi-notes:database"
METADATA_CHARS_MAX = 4096
TOPICS_MAX = 10_000  # per member
UNITS_MAX = 100_000  # per member or request
ENTRIES_MAX = 1_000  # checkpoints per Commit
RESULTS_MAX = 512  # batches per Commit
RANGES_MAX = 1_000
SLICES_MAX = 256
SESSION_MS_MIN, SESSION_MS_MAX = 500, 3_600_000
