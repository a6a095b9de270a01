"""Builds the engine of a model from its options, with a tuner that chooses what they allow."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter import effects
from gossip_hvd.adapter.optimizer_facts import OptimizerFacts
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.candidates import (
    ALL_REDUCES,
    LOSSY,
    QUANTIZED,
    ExchangeConfig,
    HostLibrary,
    candidates,
    rounding_float64,
    ruled_out_by_default,
)
from gossip_hvd.auto.choices import FEW
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.auto.guards.rounding import RoundingGuard
from gossip_hvd.auto.messages import METHOD_AUTO, NO_METHOD, RECIPE_AUTO, THE_JOB
from gossip_hvd.auto.model_group import JobTuners
from gossip_hvd.auto.ratio_tuner import RatioTuner
from gossip_hvd.auto.savings import Savings
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.auto.tuner import AutoOptions, Tuner
from gossip_hvd.buffer import compiled
from gossip_hvd.buffer.layout import Layout, bucket_bytes
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.engine.progress import ThreadProgress
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.context import Session
from gossip_hvd.job.transfers import report_transfer_once
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import of_method, plain_name
from gossip_hvd.methods.recipes import AUTO, BASELINE
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire
from gossip_hvd.transport.recorder import Recorder

_tuners: JobTuners[Tuner] = JobTuners()
_numbers = itertools.count()


class EngineFactory:
    """Builds the engines of one model, which share a wire. All ranks must create it together.

    Args:
        current: the running session.
        method, options, arguments, sharded: as for ``Model``.
        record: gets the events of all these engines.
        host: returns the library that can average over all ranks; None if none can.
        corrected_model: the model's number if ``lr_correction`` is on, and otherwise None.

    Attributes:
        facts: what is known of the optimizer by now.
        evidence: what limits the choice of ``method="auto"`` in all these engines.
        sliced: see ``RankContext``; all ranks may set it alike before the first engine is built.
    """

    def __init__(
        self,
        current: Session,
        method: Method,
        options: EngineOptions,
        arguments: effects.Arguments,
        record: Recorder,
        host: Callable[[], HostLibrary | None],
        *,
        sharded: bool,
        corrected_model: int | None,
    ) -> None:
        self._session, self._method, self._options = current, method, options
        self._arguments, self._record, self._host = arguments, record, host
        self._sharded, self._corrected_model = sharded, corrected_model
        self._number = next(_numbers)
        self._new_engine = current.add_model(method, options.nan_policy)
        self.facts, self.evidence = OptimizerFacts(), EvidenceRecord()
        self._tuners: weakref.WeakSet[Tuner] = weakref.WeakSet()
        self._savings, self.sliced = Savings(), False
        if options.is_auto_method:
            current.closers[f"savings {self._number}"] = partial(_tell_savings, self._savings)

    def set_facts(self, facts: OptimizerFacts) -> None:
        """Take what the adapter has found out about the optimizer, also for the running tuner."""
        self.facts = facts
        if facts.mixes_values:
            cause = f"the step of {facts.name} mixes a tensor's values, which magnifies the error"
            self.evidence.rule_out(QUANTIZED, cause)
        for tuner in self._tuners:
            tuner.optimizer, tuner.error_check.is_linear = self._optimizer_kind, facts.is_linear

    @property
    def _optimizer_kind(self) -> OptimizerKind:
        """Tells the tuner how many steps the optimizer needs under gossip."""
        if self.facts.responses is None or self.facts.is_linear:
            return OptimizerKind.SGD
        return OptimizerKind.ADAPTIVE if self._corrected_model is None else OptimizerKind.CORRECTED

    def _why_no_merge(self) -> str:
        return self.facts.why_no_merge()

    def limit_choice(self, layout: Layout) -> None:
        """Keep a job that chooses its method to what its options and its compressor allow."""
        name, evidence, limit = self._arguments.compression, self.evidence, self._options.limit
        if not self._options.is_auto_method or self._session.roster.stays_alone:
            return
        if limit == BASELINE:
            evidence.impose(self._all_but_first_choice)
        elif limit:
            evidence.impose(ruled_out_by_default(len(self._session.cluster.nodes)))
            evidence.impose(rounding_float64(layout), "the model has gradients in float64")
        if limit:
            evidence.bar_gossip("" if limit == BASELINE else NO_METHOD)
        if name in effects.COMPRESSORS.values():
            return
        if self._host() is None:  # That alone sums what such a class makes.
            raise ConfigError(
                f"this job cannot apply the compression {name} between nodes, since Horovod's "
                "all-reduce does not connect them, as on an emulated link or under fault "
                "tolerance. Leave it out, and the job compresses by itself; or name a method, "
                "which applies it to each node's mean. If only a long round trip is the cause, "
                "set GOSSIP_HVD_SCOPE=world."
            )
        cause = f"the script has a compression of its own, {name}"
        evidence.forbid_gossip(cause)
        evidence.rule_out(frozenset(ALL_REDUCES), cause)

    @property
    def _all_but_first_choice(self) -> frozenset[str]:
        """The all-reduces other than the exact one with which a job begins."""
        return LOSSY.union(ALL_REDUCES if self._host() is not None else ())

    def keep_first_choice(self) -> None:
        """Let no clock choose the default's all-reduce, since the script asks for determinism."""
        if self._options.limit:
            cause = "the script asks for deterministic algorithms"
            self.evidence.impose(self._all_but_first_choice, cause)

    @property
    def batch_bytes(self) -> int:
        """See ``job/batching.py``; 0 if the user has chosen the size of messages."""
        return 0 if self._options.chunk_bytes or self._options.asks else self._session.batch_bytes

    def build(
        self,
        layout: Layout,
        memory: Memory,
        before: Engine | None = None,
        *,
        overlaps: bool,
        may_poll: bool = True,
    ) -> Engine:
        """Return a new engine, whose tuner begins with the kind of method of the one ``before``.

        With ``may_poll`` it gets a polling thread if it needs one.
        """
        method, options, sharded = self._method, self._options, self._sharded
        is_plain_gossip = not (why_it_blocks(method) or method.needs.replicated)
        has_buckets = is_plain_gossip and of_method(options.timing) != "awc" and not sharded

        def make_context(cluster: Cluster, rank: int, wire: Wire, memory: Memory) -> RankContext:
            return RankContext(
                cluster.counterparts(rank) if sharded else cluster,
                rank,
                layout,
                wire,
                memory,
                wire_dtype=None if options.wire_dtype == AUTO else options.wire_dtype,
                largest=options.largest,
                asking=options.traffic(),
                sending=options.traffic(),
                nan_policy=options.nan_policy,
                record=self._record,
                fp16=self._arguments.compression == "fp16",
                sharded=cluster if sharded else None,
                sliced=self.sliced,
                report_transfer=report_transfer_once,
                bucket=bucket_bytes(layout.nbytes) if has_buckets else 0,
                batch=2 * self.batch_bytes,  # A batch's last bucket may exceed it.
                drift_correction=options.drift_rules_on(len(cluster.nodes)),
            )

        compiled.library()  # If it is not built, fail now and not hours later at the first loop.
        tuner, checks = self._new_tuner(overlaps=overlaps), setting("CHECKS") == "on"
        evidence = self.evidence if options.is_auto_method else None
        tuner.error_check = RoundingGuard(evidence, warns=checks, number=self._number)
        tuner.error_check.is_linear = self.facts.is_linear
        self._tuners.add(tuner)
        if before is not None:
            tuner.take_over(before.tuner.stored())
        progress = ThreadProgress() if may_poll and self._needs_thread() else None
        engine = self._new_engine(
            make_context,
            memory,
            seed=options.seed,
            timing=options.timing,
            staleness=options.staleness,
            progress=progress,
            tuner=tuner,
            checks=checks,
            sharded=sharded,
            corrected_model=self._corrected_model,
        )
        if progress is not None:
            weakref.finalize(engine, progress.retire).atexit = False
        return engine

    def _new_tuner(self, *, overlaps: bool) -> Tuner:
        """Return the tuner for the options that are ``"auto"``; without any, it only measures."""
        method, options = self._method, self._options
        say = partial(messages.inform, "auto", where="rank_0")
        common: dict[str, Any] = {"optimizer": self._optimizer_kind, "job": _tuners}
        if method.needs.shared and AUTO in method.options().values():
            return Tuner(ratio=RatioTuner(say), **common)
        asked = ExchangeConfig(
            plain_name(options.timing),
            options.wire_dtype,
            segments=AUTO if options.auto_segments else None,
            method=AUTO if options.is_auto_method else None,
        )
        if AUTO not in asked:
            return Tuner(**common)
        pinned = self._pinned(asked, self._host())
        auto = AutoOptions(
            method,
            asked,
            say,
            _typed(options, asked),
            times_peers=options.is_auto_recipe,
            why_no_merge=self._why_no_merge,
            gossip_overlaps=overlaps or not options.is_auto_method,
            # The last bits of Horovod's sums depend on when their terms were ready.
            host=(lambda: None) if pinned and not pinned.is_host else self._host,
            number=self._number,
            savings=self._savings,
            pinned=pinned,
        )
        return Tuner(auto, evidence=self.evidence, **common)

    def _pinned(self, asked: ExchangeConfig, host: HostLibrary | None) -> ExchangeConfig | None:
        """Return the candidate that ``GOSSIP_HVD_CHOICE`` names, if it is set.

        Raises:
            ConfigError: if this model has no such candidate.
        """
        name = self._options.pinned
        if not name or self._session.roster.stays_alone:
            return None
        never_gossips = asked.method and (self._options.limit or self._why_no_merge())
        every = candidates(asked.open_to(self._method), self._method, FEW, host)  # Nodes may join.
        known = {one.name: one for one in every if not (never_gossips and one.is_gossip)}
        if name not in known:
            raise ConfigError(
                f"GOSSIP_HVD_CHOICE={name!r:.100} is no candidate of this job, which has "
                f"{', '.join(known)}. Correct or unset the environment variable."
            )
        return known[name]

    def _needs_thread(self) -> bool:
        """Return whether messages travel while the program computes, with no hooks to poll them."""
        if self._session.roster.stays_alone or self._options.progress == "hooks":
            return False
        # Blocking gossip among more than two nodes leaves its sends to late receivers to a thread.
        gossips = not self._method.needs.replicated and len(self._session.cluster.nodes) > 2
        return self._options.timing != "atc" or gossips

    def warn_of_options(self, layout: Layout, *, delegated: bool) -> None:
        """Name each option that has no effect; ``delegated`` is as in ``Model``."""
        method, options, given = self._method, self._options, self._arguments
        dtypes = {field.dtype for field in layout.fields}
        sentences = [*effects.of_rounds(method, options, given.segments, dtypes)]
        if delegated:
            sentences += effects.of_world(options)
        else:
            siblings = max(self._session.cluster.node_sizes) > 1
            sentences += effects.of_horovod(method, options, given, siblings=siblings)
        for sentence in sentences:
            messages.warn(f"options: {sentence}", sentence, once=True)


def _tell_savings(savings: Savings) -> None:
    if text := savings.sentences():
        messages.inform("savings", text, where="rank_0")


def _typed(options: EngineOptions, asked: ExchangeConfig) -> str:
    """Return the arguments by which the program has left choices to the job."""
    if options.limit:
        return THE_JOB
    if options.is_auto_recipe:
        return METHOD_AUTO if options.is_auto_method else RECIPE_AUTO
    return ", ".join(f"{name}='auto'" for name, value in asked._asdict().items() if value == AUTO)
