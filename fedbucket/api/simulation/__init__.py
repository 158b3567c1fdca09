"""`fedbucket.simulate`: rehearse a script's study in one process."""
