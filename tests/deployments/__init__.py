"""The deployment guides, followed on real systemd, Docker and Kubernetes. See docs/explanation/testing.md."""
