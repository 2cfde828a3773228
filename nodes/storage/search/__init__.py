"""The search index of the decision log, which serves every filter on either database.

It is an inverted index in the shape of a tree. A *leaf* covers 1,024 consecutive decisions, and maps each *term*,
such as a payer or an amount, to the decisions that have the term. A node above it covers 32 nodes, and maps each
term to the children that have it. A search descends only into those children, so its cost depends on the number of
results and on the height of the tree. Nodes are written once, which avoids the random writes of a B-tree.

terms    the terms of a decision, and the queries that select by them
tree     the layout of the nodes in the table ``search_index``
writer   extends the index with each commit, builds it for an older database, and checks it for an audit
reader   answers a query in steps of bounded cost

docs/decisions/0028-search-index.md gives the reasons.
"""
