"""From a cloud's storage event to the step that handles it: parsing, dispatch and logging."""
