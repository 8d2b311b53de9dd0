"""What the wrappers of ``cp``, ``mv``, ``ln`` and ``rsync`` do before they become the real tool.

../task/copy_tool.bash   decides with builtins whether a call may meet a mount or leave a copy
main.py                  announces the call to the watcher (``../watch/deliveries.py``)
coreutils.py, rsync.py   list what the call will write
rsync_words.py           replaces root's symbolic links, which rsync refuses in a user namespace
link_owners.py           tells which links are root's
stand_ins.py             keeps rsync from putting a copy's own differences into the originals
"""
