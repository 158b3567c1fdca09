"""`TableModel`, the interface of a trained model that predicts raw rows, and its checks of those rows."""
