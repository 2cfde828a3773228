"""Mails activation links and notices to ordinary members (`nodes.core.users.mail`)."""
