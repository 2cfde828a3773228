version: v2
modules:
  - path: .
lint:
  use:
    # These rules also require the same go_package and java_package in every file.
    - STANDARD
breaking:
  use:
    - FILE
    # tests/compatibility/removed.txt lists the deletions that `make check` allows. Each must also be reserved.
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
