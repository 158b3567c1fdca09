import pytest


@pytest.fixture(scope="session")
def encoders(tmp_path_factory):
    """The folder of a tiny encoder, by what it reads."""
    pytest.importorskip("transformers")
    from tests.support.learners.tiny_encoders import save_encoder

    return {reads: save_encoder(tmp_path_factory.mktemp(reads) / "encoder", reads) for reads in ("image", "text")}
