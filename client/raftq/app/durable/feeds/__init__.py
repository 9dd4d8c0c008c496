"""The items that a task emits, and how a replay avoids repeating them."""
