#!/bin/sh
# Usage: enter_root.sh ROOT [SOURCE:TARGET]... -- COMMAND...
# Run a command in another root directory. The caller must have created new mount and PID namespaces.
# The machine's disks are absent, and its kernel settings are read-only.
set -eu
mount --bind "$1" "$1"
cd "$1"
shift

mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t tmpfs tmpfs dev/shm
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx /proc/self/fd dev
ln -s fd/0 dev/stdin
ln -s fd/1 dev/stdout
ln -s fd/2 dev/stderr

mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs sysfs sys
mount -o remount,bind,ro sys
mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup

# A test host also has network and cgroup namespaces, so it may change what they contain.
if [ "${container:-}" = test-host ]; then
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,rw proc/sys/net
    cat proc/sys/kernel/random/uuid > run/boot_id
    mount --bind run/boot_id proc/sys/kernel/random/boot_id
    findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS |
        grep ^/sys/fs/cgroup | sed 's/,release_agent=[^,]*//' |
        while read -r target type options; do
            mkdir -p ".$target"
            mount -t "$type" -o "$options" cgroup ".$target"
        done
    find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -a {} sys/fs/cgroup \;
    # With cgroup v1, systemd would add empty directories for the controllers that the machine has not mounted.
    [ -e sys/fs/cgroup/cgroup.procs ] || mount -o remount,ro sys/fs/cgroup
fi

while [ "$1" != -- ]; do
    mkdir -p ".${1#*:}"
    mount --bind "${1%%:*}" ".${1#*:}"
    shift
done
shift

pivot_root . mnt
hash -r
umount --lazy /mnt
mount --make-rshared /
exec "$@"
