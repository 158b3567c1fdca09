"""`python -m benchmarks.tables` compares the default table model with local-only and pooled models."""

from benchmarks.tables.quality import main

if __name__ == "__main__":
    main()
