"""The stores on SQLite."""

from nodes.storage.sqlite.database import DISK_FAILURES as STORE_FAILURES

SqliteDatabase = None
