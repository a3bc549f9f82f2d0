"""An operator's requests about single jobs: listing them, cancelling them, and ending their backoffs."""
