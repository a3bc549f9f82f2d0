"""The file names and defaults of a generated machine folder. The command line imports this for its help."""

CONFIG_FOLDER = "/etc/corgi"
CONFIG_FILE, UNIT_FILE = "corgi.toml", "corgi.service"
NODE_CERT, NODE_KEY, CA_FILE = "node.crt", "node.key", "ca.crt"
METRICS_PORT = 9450
