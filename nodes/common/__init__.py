"""The basic tools of every process, including the orchestrator's.

- A process's life: `startup`, `process`, `errors`, `exit_reason` and `journal`.
- Time: `clock` is a node's only source of the time, and `local_time` shows it. `polling` and `waiting` wait,
  and `durations` parses lengths of time.
- Files: `files`, `lock`, `file_watch` and `hung_disk`. `location` says where a node keeps its data.
- Work: `tasks`, its `progress`, and its `scheduling`.
- Text: `base64url` decodes what a caller may have altered.
- Tests: `failpoints` crash or stall a process at named places, and `payment_triggers` select one payment for them.
- `platform` contains all code that depends on the operating system.
"""
