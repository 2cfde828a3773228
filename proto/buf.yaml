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
  except:
    # The releases up to 2.0.0 lack these options. tests/compatibility/test_proto_options.py pins their values.
    - FILE_SAME_GO_PACKAGE
    - FILE_SAME_JAVA_PACKAGE
