"""The settings of table studies: the columns, the eligible rows, and one section per kind of model."""
