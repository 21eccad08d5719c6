#!/usr/bin/env bash
# jobs.sh MEGABYTES [PER_CORE]: prints how many jobs of that size fit the available memory. That is at least one, and at most
# PER_CORE for each core, by default one.
set -euo pipefail

bytes=$(($(sed -n 's/^MemAvailable: *\([0-9]*\) kB/\1/p' /proc/meminfo) * 1024))
# A container sees all of the machine's memory there. Its own limit is in its control group, or in one above it.
limits=(/sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes)
group=$(sed -n 's/^0:://p' /proc/self/cgroup)
while [ -n "$group" ]; do
  limits+=("/sys/fs/cgroup$group/memory.max")
  group=${group%/*}
done
for file in "${limits[@]}"; do
  if [ -r "$file" ] && read -r limit <"$file" && [ "$limit" != max ] && ((limit < bytes)); then bytes=$limit; fi
done

fitting=$((bytes / ($1 * 1000000)))
most=$((${2:-1} * $(nproc)))
echo $((fitting < 1 ? 1 : fitting < most ? fitting : most))
