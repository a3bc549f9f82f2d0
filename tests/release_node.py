"""Run another release of ``corgi``: ``python -m release_node SOURCE ARGUMENTS…``.

SOURCE is the folder that contains that release's package.
"""

import sys

if __name__ == "__main__":
    sys.path.insert(0, sys.argv.pop(1))
    from corgi.cli.main import main

    sys.exit(main())
