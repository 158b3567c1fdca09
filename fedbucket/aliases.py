"""Released module paths that have moved: each still imports, and gives the module at its current path."""

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED: Mapping[str, str] = {
    "aggregator.deployment": "deployment.parent_side",
    "aggregator.gathering": "aggregator.parallel",
    "aggregator.hindsight": "aggregator.verify_cohort",
    "aggregator.known": "aggregator.read_cache",
    "aggregator.outcomes": "aggregator.verify_outcome",
    "aggregator.witness": "aggregator.doctor_probe",
    "client.base": "learners.neural.frozen_weights",
    "client.baseline": "learners.neural.baseline",
    "client.batches": "learners.neural.batches",
    "client.deployment": "deployment.client_side",
    "client.examples": "learners.neural.examples",
    "client.learn": "learners.neural.local_training",
    "client.looked": "client.preflight",
    "client.misfits": "learners.neural.data_checks",
    "client.optimizer": "learners.neural.optimizer",
    "client.privacy.account": "client.ledger.round_account",
    "client.privacy.attention": "learners.neural.per_example.attention",
    "client.privacy.chain": "client.ledger.chain",
    "client.privacy.convex": "learners.neural.convex",
    "client.privacy.entries": "client.ledger.entries",
    "client.privacy.example_level": "learners.neural.per_example.clipped_sum",
    "client.privacy.floor": "client.privacy.noise_level",
    "client.privacy.gradients": "learners.neural.per_example.gradients",
    "client.privacy.layers": "learners.neural.per_example.supported_layers",
    "client.privacy.ledger": "client.ledger.ledger",
    "client.privacy.lstm": "learners.neural.per_example.lstm",
    "client.privacy.narrow": "learners.neural.per_example.float32_sum",
    "client.privacy.neighbours": "learners.neural.row_independence",
    "client.privacy.private_steps": "learners.neural.private_steps",
    "client.privacy.probes": "learners.neural.audit_probes",
    "client.privacy.quiet": "learners.neural.per_example.non_raising",
    "client.privacy.releases": "client.ledger.releases",
    "client.privacy.room": "learners.neural.per_example.micro_batch",
    "client.privacy.slots": "learners.neural.per_example.slots",
    "client.privacy.taps": "learners.neural.per_example.layer_hooks",
    "client.refusals": "learners.neural.model_checks",
    "client.scores": "results.scores",
    "client.scoring": "learners.neural.scoring",
    "client.snapshots": "learners.neural.snapshots",
    "client.table_sums": "learners.sums.table_sums",
    "client.tables": "learners.built_in",
    "client.tables.cells": "tables.cells",
    "client.tables.checking": "tables.checking",
    "client.tables.counting": "learners.superseded.counting_task",
    "client.tables.encoding": "tables.encoding",
    "client.tables.histograms": "learners.superseded.fixed_histograms",
    "client.tables.parquet": "tables.parquet",
    "client.tables.reading": "tables.reading",
    "client.tables.statistics": "learners.statistics.estimates",
    "client.tables.task": "learners.neural.table_task",
    "client.task": "learners.neural.task",
    "client.training": "learners.neural.training",
    "client.weights": "learners.neural.weights",
    "client.witness": "client.doctor_probe",
    "client.worth": "operations.client_evaluation",
    "exchange.settings.mistakes": "exchange.settings.hints",
    "exchange.settings.regression_drafts": "learners.regression.drafts",
    "exchange.stores.patience": "exchange.stores.retries",
    "exchange.stores.rights": "exchange.stores.permissions",
    "exchange.waking": "exchange.triggers",
    "exchange.waking.dispatch": "exchange.triggers.dispatch",
    "exchange.waking.events": "exchange.triggers.events",
    "exchange.waking.logs": "exchange.triggers.logs",
    "exchange.waking.steps": "exchange.triggers.steps",
    "learners.additive.first_evaluation_sums": "learners.superseded.first_evaluation_sums",
    "learners.concordance": "learners.evaluation.concordance",
    "learners.distribution": "learners.sums.distribution",
    "learners.initial_weights": "learners.tasks.initial_weights",
    "learners.intervals": "results.intervals",
    "learners.model_file": "exchange.model_file",
    "learners.neural.device": "client.device",
    "learners.neural.memory": "client.memory",
    "learners.per_site": "learners.sums.per_site",
    "learners.plans": "learners.sums.plans",
    "learners.ranges": "learners.sums.ranges",
    "learners.regression.private": "learners.superseded.weighted_regression",
    "learners.regression.private_sums": "learners.superseded.weighted_sums",
    "learners.regression.wide_sums": "learners.sums.wide_sums",
    "learners.report_kind": "learners.sums.report_kind",
    "learners.row_flow": "learners.sums.row_flow",
    "learners.scores": "results.scores",
    "learners.validation.pooling": "results.pooling",
    "learners.softmax": "learners.sums.softmax",
    "learners.statistics.counting": "learners.superseded.counting_task",
    "learners.statistics.histograms": "learners.superseded.fixed_histograms",
    "learners.sum_kind": "learners.sums.kind",
    "learners.sum_learner": "learners.sums.learner",
    "learners.sum_site": "learners.sums.site",
    "learners.table_metrics": "learners.evaluation.table_metrics",
    "learners.table_sums": "learners.sums.table_sums",
    "learners.task_code": "learners.tasks.code",
    "learners.task_imports": "learners.tasks.imports",
    "learners.task_kind": "learners.tasks.kind",
    "learners.wide_sums": "learners.sums.wide_sums",
    "libraries": "cloud.azure_libraries",
    "local.bucket": "runs.bucket",
    "local.copies": "local.forked_clients",
    "local.extras": "extras",
    "local.folder": "runs.folder",
    "local.journal": "runs.journal",
    "local.keeping": "local.disk_limit",
    "local.loading": "runs.loading",
    "local.lock": "runs.lock",
    "local.looking": "local.preflight",
    "local.notifying": "local.notifying_store",
    "local.opened": "runs.run",
    "local.recorded": "runs.lookup",
    "local.watching": "runs.watch",
    "models.dense": "learners.neural.dense",
    "models.effects": "learners.additive.effects",
    "models.files": "files",
    "models.loading": "runs.loading",
    "models.results": "results.stored_tables",
    "operations.azure_libraries": "cloud.azure_libraries",
    "operations.balances": "consortium.balances",
    "operations.cost": "cloud.cost",
    "operations.doctor": "cloud.doctor",
    "operations.joining": "consortium.joining",
    "operations.ledger_index": "consortium.ledger_index",
    "operations.local_checks": "consortium.local_checks",
    "operations.member_access": "consortium.member_access",
    "operations.member_loop": "consortium.member_loop",
    "operations.member_package": "cloud.member_package",
    "operations.membership": "consortium.membership",
    "operations.packaging": "cloud.packaging",
    "operations.protection": "consortium.protection",
    "operations.review": "consortium.review",
    "operations.review_sheet": "consortium.review_sheet",
    "operations.review_text": "consortium.review_text",
    "operations.s3_policies": "cloud.s3_policies",
    "operations.studies": "consortium.overview",
    "operations.study_plan": "consortium.study_plan",
    "operations.terraform_cards": "cloud.terraform_cards",
    "operations.terraform_root": "cloud.terraform_root",
    "operations.terraform_variables": "cloud.terraform_variables",
    "packaging": "cloud.packaging",
    "participation": "operations.client_loop",
    "report.bill": "cloud.cost",
    "report.export": "runs.export",
    "report.findings": "report.round_findings",
    "report.gains": "results.gains",
    "report.lenient": "results.lenient",
    "report.opening": "report.ending",
    "report.pledge": "report.privacy_section",
    "report.results": "results.comparison",
    "report.study_statistics": "learners.statistics.published",
    "retention": "operations.retention",
    "scaffold.proposal": "tables.proposal",
    "scaffold.regression": "learners.regression.proposal",
    "starting": "operations.start",
    "tables.declaring": "tables.file_section",
}
"""Current path by released path, both below `fedbucket`."""

_PREFIX = "fedbucket."


class AliasImporter:
    """An import finder and loader for the released paths in `MOVED`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a released path; None for any other module."""
        if not name.startswith(_PREFIX) or name.removeprefix(_PREFIX) not in MOVED:
            return None
        is_package = any(f"{_PREFIX}{other}".startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the placeholder module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder by the current module. A former package forwards its attributes instead."""
        current = import_module(_PREFIX + MOVED[module.__name__.removeprefix(_PREFIX)])
        if hasattr(module, "__path__"):
            vars(module)["__getattr__"] = lambda name: getattr(current, name)
        else:
            sys.modules[module.__name__] = current


def install_aliases() -> None:
    """Make the released paths importable."""
    sys.meta_path.append(AliasImporter())
