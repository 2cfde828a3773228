"""The read side of the services: lookups, lists, searches and statements. Nothing here changes a record."""
