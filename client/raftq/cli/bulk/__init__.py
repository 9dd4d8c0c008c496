"""Commands that enqueue or change many tasks, with their confirmation and progress bar."""
