#!/bin/sh
# srun's --task-epilog names a program without arguments, so task_epilog.py passes the rest in a
# variable.
eval "$_SWARMCACHE_TASK_EPILOG"
