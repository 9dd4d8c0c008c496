"""What happens when the task's function returns or raises."""
