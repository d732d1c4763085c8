"""Small helpers that any package may import. They depend only on the errors."""
