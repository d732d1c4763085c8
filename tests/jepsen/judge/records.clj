(ns judge.records
  "The records that a history names. Each is a map of :key (Jepsen's number for a partition), :offset, :value,
  and :op, the place in the history of the operation that saw it.")

(defn ended?
  "Whether an operation is the end of a send, a poll or a transaction."
  [op]
  (and (#{:send :poll :txn} (:f op)) (not= :invoke (:type op))))

(defn- steps
  "[place, step] for the steps of one kind in the operations that succeeded."
  [kind ops]
  (for [[place op] (map-indexed vector ops)
        :when (and (ended? op) (= :ok (:type op)))
        step (:value op)
        :when (= kind (first step))]
    [place step]))

(defn acknowledged [ops]
  (for [[place [_ k [offset value]]] (steps :send ops)]
    {:key k, :offset offset, :value value, :op place}))

(defn polled [ops]
  (for [[place [_ by-key]] (steps :poll ops)
        [k pairs] by-key
        [offset value] pairs]
    {:key k, :offset offset, :value value, :op place}))
