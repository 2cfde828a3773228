"""The publicly known credentials of the demo users."""

DEMO_HASHES = {
    "alice": "$argon2id$v=19$m=19456,t=2,p=1$wV9m2hG5t8z0MFeuJRJ9jQ$8KJA8D0n+nCcOBOeNjxd1ib1X7d+fii+tOVuEsCnBoU",
    "bob": "$argon2id$v=19$m=19456,t=2,p=1$vRSNFYN8+hTDaywq7Jky7Q$2+MWhJWMpNXSM2D8YL8WkEusTEiZocBVXQxBTmFN6iU",
    "charlie": "$argon2id$v=19$m=19456,t=2,p=1$B2iY4Sv8nIAUyJst/Y8pYQ$QTPjYaCHdK7JU+ajgvf1ecCLH6WZKWrkNdza9HZ+csw",
    "dave": "$argon2id$v=19$m=19456,t=2,p=1$lCB+moh7mnmmfgwzJ0iOwg$1Iv+r0ID7qg+XJnKgJE5wfz6G1mG/BBkUEkUrYoy+EI",
    "eve": "$argon2id$v=19$m=19456,t=2,p=1$yYjO8ZJFvTzGyd26XfafQQ$lvn+s1LnlkJgz9ML7gfMfYksuN+Yk4KrpXtLNEZog6Y",
    "shop": "$argon2id$v=19$m=19456,t=2,p=1$svajWq0jDi5dttgPokFcvg$C35IVYaq766VS+5TU6MiZ6mPDMMRotMoHAw/cUnt4oo",
}
"""The password hashes in the users.json that ships with the project. A checkout's copy may have been edited."""
