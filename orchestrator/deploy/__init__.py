"""Files for deploying nodes on other hosts."""
