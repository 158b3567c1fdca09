"""The status and privacy spending of running studies, and stopping a study."""
