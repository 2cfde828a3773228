"""The checks with which every service that pays out money consults the statements first."""
