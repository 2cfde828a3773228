-- Whether the session started on the approval page, and may therefore only do what that page needs.
ALTER TABLE session ADD COLUMN is_for_approval boolean NOT NULL DEFAULT false;
