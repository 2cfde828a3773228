"""What all commands share: errors and exit codes (`errors`), values as text (`formats`), tables (`console`)."""
