"""Loading a task's examples, and collating them into batches."""
