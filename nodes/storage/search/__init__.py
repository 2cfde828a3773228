"""The search index over the gateway's decisions, which serves every filter on both SQLite and PostgreSQL.

It is an inverted index in the shape of a tree. A *leaf* covers 1,024 consecutive decisions, and maps each *term*,
such as a payer or an amount, to the decisions that contain the term. Each higher node covers 32 child nodes, and
maps each term to the children that contain it. A search descends only into those children, so its cost depends on
the number of results and on the height of the tree. Each node is written only once, which avoids the random writes
of a B-tree.

terms    defines the terms of a decision, and the queries that select decisions by their terms
tree     defines the layout of the nodes in the table ``search_index``
writer   extends the index with each commit, builds it for an older database, and checks it for an audit
reader   answers a query in steps of bounded cost
"""
