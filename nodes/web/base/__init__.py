"""What every page is built on, whether it is for customers or for staff.

- A request: `state`, `sessions`, `cookies` and `cookie_jar`. `targets` and `links` say where a login may lead, and
  `demo_users` who can log in to the demo.
- A response: `pages` renders it, `watches` and `link_watcher` keep it current, and `static_files` serves its
  files.
- Text: `i18n`, `formats` and `problems` write it in the user's language, and `amounts` and `trimming` read it.
  `periods` names the settlement windows.
"""
