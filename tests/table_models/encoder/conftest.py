import pytest


@pytest.fixture(scope="session")
def encoders(tmp_path_factory):
    """The folders of two tiny encoders, by input type."""
    pytest.importorskip("transformers")
    from tests.support.learners.tiny_encoders import save_encoder

    return {reads: save_encoder(tmp_path_factory.mktemp(reads) / "encoder", reads) for reads in ("image", "text")}
