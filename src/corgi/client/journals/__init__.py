"""The journals of flows, as any holder of a job's ID reads them and sends values to them."""
