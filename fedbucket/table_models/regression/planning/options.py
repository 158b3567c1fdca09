"""The options of `fedbucket new` for a regression or a survival analysis."""

from fedbucket.table_models.proposals.options import Option

OPTIONS = (
    Option(
        "--family",
        "family",
        "With --model glm: binomial (logistic regression) gives odds ratios, poisson rate ratios, and gaussian (linear "
        "regression) mean differences.  [default: by the target]",
        "FAMILY",
        choices=("gaussian", "binomial", "poisson"),
    ),
    Option("--exposure", "exposure", "Poisson: the person-time or population at risk (offset).", "COLUMN"),
    Option("--bounds", "bounds", "Public bounds on a numeric target, for a private fit.", "LOW HIGH", float, length=2),
    Option(
        "--time",
        "time",
        "Survival (time-to-event) analysis: the follow-up time. Gives life-table curves (the counterpart of "
        "Kaplan-Meier for time intervals), and hazard ratios as in Cox regression.",
        "COLUMN",
        selects="survival",
    ),
    Option("--event", "event", "Survival: the column and level of an event.", "COLUMN[=LEVEL]", selects="survival"),
    Option("--group", "group", "Survival: the category whose levels get separate curves.", "COLUMN"),
    Option("--horizon", "horizon", "Survival: the time at which to report survival.", "TIME", float, above=0),
    Option(
        "--follow-up",
        "follow_up",
        "Survival, with --dictionary: the curves' last time, which some persons must reach.  [default: --horizon]",
        "TIME",
        float,
        above=0,
    ),
    Option(
        "--steps",
        "steps",
        "Survival: a curve's maximum number of steps, up to 50. Many steps can reveal patients' event times.",
        "N",
        int,
    ),
    Option(
        "--input",
        "inputs",
        "A covariate, as COLUMN or log(COLUMN). Repeatable. '' gives survival curves alone.  [default: all columns]",
        "COLUMN",
        is_repeatable=True,
    ),
    Option("--main-input", "main_input", "The exposure or treatment that results lead with.", "COLUMN"),
    Option("--interaction", "interactions", "Add the product of two inputs. Repeatable.", "A:B", is_repeatable=True),
    Option(
        "--reference",
        "references",
        "A category's reference level. Makes numeric codes a category. Repeatable.  "
        "[default: a level such as 'no', or else a frequent one]",
        "COLUMN=LEVEL",
        is_repeatable=True,
    ),
    Option("--ridge", "ridge", "A ridge (L2) penalty.", "PENALTY", float, default=0.0, at_least=0),
    Option(
        "--site-effects/--no-site-effects",
        "site_effects",
        "Adjust for site, which reveals each site's means.  [default: on]",
        type=bool,
    ),
    Option(
        "--per-site/--no-per-site",
        "per_site",
        "With --no-privacy: add each site's own estimate of the main input, a random-effects summary and I².",
        type=bool,
    ),
    Option(
        "--robust",
        "robust",
        "Robust (sandwich) standard errors, which a private or a Poisson fit has by default.",
        type=bool,
    ),
    Option(
        "--event-rate",
        "event_rate",
        "The share of rows with the outcome, only for the forecast of a private fit.  [default: from the tables]",
        "SHARE",
        float,
        above=0,
        below=1,
    ),
)
