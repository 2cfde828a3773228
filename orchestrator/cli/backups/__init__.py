"""The commands that take backups, ship them off site, and recover from them."""
