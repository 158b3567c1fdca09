"""Methods that no new study selects. They are kept so that existing studies can resume and be verified.

Current methods do not import them. Only a kind's `methods` module does, to select a method by a study's settings.
"""
