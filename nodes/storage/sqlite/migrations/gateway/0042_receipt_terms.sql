-- See nodes/storage/search/terms.py. The gateway rebuilds the index, with the terms of the receipts' references.
DELETE FROM search_index;
