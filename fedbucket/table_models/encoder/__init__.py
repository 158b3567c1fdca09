"""A private linear classifier on the embeddings of a frozen, pretrained encoder of images or texts."""
