"""An operator's year with a systemd export on separate hosts: `make year`."""

PACKAGES = {
    "ip": "iproute2",
    "mount": "mount",
    "nft": "nftables",
    "systemd-sysusers": "systemd",
    "unshare": "util-linux",
}
"""The programs that it needs, each with its Debian package."""
