"""The formats of jobs: headers, settlements, results, dead letters, journals and declarations."""
