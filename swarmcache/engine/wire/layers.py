"""Where the client puts the layer of an environment, and where the daemon finds its base Python.

The *layer* is a directory inside the copy of a Python environment, from which the environment runs.
It has the files whose embedded paths were rewritten, and links to the rest.
"""

LAYER_NAME = b".swarmcache-env"  # in the copy of an environment
ENVIRONMENT_MARKERS = (b"pyvenv.cfg", b"conda-meta")  # only a directory with one gets a layer
BASE_NAME = b".base"  # in the layer of a venv: the Python installation that it was made from
# The directories of a copy in which the layer has links to other copies.
LINKING_DIRECTORIES = (LAYER_NAME + b"/bin", LAYER_NAME + b"/" + BASE_NAME)


def without_layer(path: bytes) -> bytes:
    """The path in the copy for which a path in a layer stands. Any other is returned as it is."""
    copy, layer, below = (path + b"/").partition(b"/" + LAYER_NAME + b"/")
    return (copy + b"/" + below).rstrip(b"/") if layer else path
