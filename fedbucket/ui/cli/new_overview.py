"""The text of `fedbucket new --help`. It is kept apart, because that command's options import every kind of model."""

import click

from fedbucket.ui.cli.sections import SectionedCommand

DESCRIPTION = """Create a study from tables, images, texts or your own model.

The tables after --from are read on this machine, and the folder NAME is ready to run.
"""
OVERVIEW = """\
Examples:
  # Predict a risk or a value, from one table per site
  fedbucket new study --from a.csv b.csv c.csv --target died
  # Estimate odds ratios (logistic regression), from one table of all sites
  fedbucket new study --from all.csv --site-column site --model glm --target died
  # Estimate survival curves (as Kaplan-Meier) and hazard ratios
  fedbucket new study --from a.csv b.csv --time months --event died=yes
  # Without any data: draft from a codebook, and rehearse on made-up rows
  fedbucket new study --dictionary codebook.csv --target died
  # Classify texts, or images in a folder per class
  fedbucket new study --from a.csv b.csv --text note --target diagnosis
  fedbucket new study --from a b c --images
  # A PyTorch task to edit, with synthetic data
  fedbucket new study --template image
  # Initial weights, which each site trains with its own script
  fedbucket new study --weights initial.npz --sites 3 --no-privacy

What ε protects, at δ = 1e-5:
  With --from     One row, or one person if a column identifies persons. The
                  default is ε = 4. --model trees has no privacy.
  In a task       One example. The default is ε = 4.
  With --weights  A whole site: choose --epsilon or --no-privacy, as for
                  scikit-learn. With --protect example, as in a task.

Main options:
  --from TABLE…            Files, folders or bucket URLs, one per site.
  --dictionary FILE|URL    Instead: a data dictionary, or the shared bucket.
  --target COLUMN[=LEVEL]  The outcome, and its event.
  --missing COLUMN=CODES   Its codes for a missing value, as in age=-9,99.
  --model MODEL            One of additive, logistic, linear, mlp, trees, glm.
  --epsilon E              The privacy loss. Smaller protects better.
  --no-privacy             No differential privacy: exact results.
  --no-secure-aggregation  Let the coordinator see each site's own update.
  --rounds N               The number of training rounds.
  --help-all               Show all options, also to validate a model's AUC.
"""


def make_help_command() -> click.Command:
    """Return a command that has the `--help` of `new`, and does nothing else."""
    arguments = [click.Argument(["path"], metavar="NAME"), click.Argument(["others"], nargs=-1, metavar="[TABLE]...")]
    return SectionedCommand("new", params=arguments, help=DESCRIPTION, sections={}, examples={}, overview=OVERVIEW)
