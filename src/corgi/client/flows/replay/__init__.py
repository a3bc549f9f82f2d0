"""Running a flow in a worker. Each attempt replays the journal, and takes only the steps that it lacks."""
