"""The cluster's `disks`: whether they have room, and whether the backups would survive their loss."""
