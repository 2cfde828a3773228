"""An installation from the Debian package: its places on the host, and everything that root does for it.

Root never trusts the service. The service can write to everything in its home and on the second disk, so root
neither parses, follows nor writes a path there. It runs a command as the service's user instead.

- `layout` names the places, and `__main__` is the program behind /usr/sbin/cluster.
- `user` runs a command as the service's user. `command_line` finds the files that the administrator names, and
  `handover` lends them to that user. `terminal` keeps root's terminal from it.
- `service` starts and stops the systemd unit.
"""
