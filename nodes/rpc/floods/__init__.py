"""Keeps one caller from starving all others with more calls, bytes or work than the node can handle.

gRPC for Python sets few limits and reports little: it serves calls one by one in arrival order, whoever sent
them, and never closes a connection. So a node has several queues, and `lanes` keeps new connections out of those
that clients are using. And `guard` follows each call from its arrival to its end. From the mildest measure to the
harshest:

    a caller that                               gets                                      decided in
    ------------------------------------------  ----------------------------------------  ---------------
    has too many calls in flight                its next call refused, with a retry hint  `capacity`
    is refused again and again                  its refusals late                         `refusals`
    asks for work that takes milliseconds       its turn among all others                 `pace`
    sends many calls or payments at once        them delayed, out of others' way          `right_of_way`
    sends calls faster than they are served     them accepted between those of others     `intake`
    fills the memory with endless requests,     its connections reset                     `hoards`
    unread responses or calls without request
    cancels call after call                     its certificate cut off for a while       `wasted_calls`
    reconnects while it is cut off              the port briefly closed to its host       `door`

`connections` finds sockets and cuts them off. `debts` is how most of these forget: a leaky bucket for each caller.
`crowding` counts the calls of each certificate and user for `right_of_way`.
"""
