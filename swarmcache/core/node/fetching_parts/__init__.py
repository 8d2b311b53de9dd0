"""The parts of ``Fetching``, one for each job. Only its own methods change a part."""
